//! Tests that the APIs respond to a repeated change only when no node lacks the first one.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;

use crate::admin::verb;
use crate::http::{Api, Reply};
use crate::transient_objects::Trio;
use crate::{Context, system};

const EXCHANGE: &str = "/api/exchanges/%2F/x";
const IMPORT: &str = r#"{"exchanges": [{"vhost": "/", "name": "x", "type": "direct"}]}"#;
const USER: &str = "/api/users/ann";
const NEW_USER: &str = r#"{"tags": ""}"#;

/// A request, its body, the object that it changes, and that object's status afterwards.
type Change<'a> = (&'a str, &'a str, &'a str, u16);

pub(crate) fn repeated_change_through_the_apis_waits_for_a_paused_node(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let trio = Trio::start(context, "repeated")?;
    let api = Api::of(trio.node(0)).login("guest", "guest");
    // A node refuses a second import while it runs the first one.
    let second = Api::of(trio.node(1)).login("guest", "guest");
    let [put, delete] = ["PUT", "DELETE"].map(|it| format!("{it} {EXCHANGE}"));
    let [put_user, delete_user] = ["PUT", "DELETE"].map(|it| format!("{it} {USER}"));
    for change in [
        (&*put, "{}", EXCHANGE, 200),
        (&delete, "", EXCHANGE, 404),
        ("POST /api/definitions", IMPORT, EXCHANGE, 200),
        (&put_user, NEW_USER, USER, 200),
        (
            "POST /api/users/bulk-delete",
            r#"{"users": ["ann"]}"#,
            USER,
            404,
        ),
    ] {
        check(&trio, change, || {
            let status = second.send(change.0, change.1)?.status;
            ensure!(status < 300 || status == 404, "{}: {status}", change.0);
            Ok(())
        })?;
    }
    api.must(201, &put_user, NEW_USER)?;
    check(&trio, (&delete_user, "", USER, 404), || {
        verb(trio.node(0), &["user", "delete", "ann"]).output()?;
        Ok(())
    })?;
    trio.stop()
}

/// Repeats a change while the third node is paused, and reads the object there as it resumes.
fn check(
    trio: &Trio,
    (request, body, object, status): Change<'_>,
    repeat: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let [api, second, paused] = [0, 1, 2].map(|at| Api::of(trio.node(at)).login("guest", "guest"));
    let (read, limit) = (format!("GET {object}"), Duration::from_secs(60));
    // This response shows that the node has its lease again.
    system::until("a lease", limit, || Ok(paused.get("/api/vhosts").is_ok()))?;
    trio.signal(2, libc::SIGSTOP)?;
    let asked = api.ask(request, body).and_then(|first| {
        for api in [&api, &second] {
            system::until(request, limit, || Ok(api.send(&read, "")?.status == status))?;
        }
        repeat()?;
        Ok([first, paused.ask(&read, "")?])
    });
    trio.signal(2, libc::SIGCONT)?;
    let [first, found] = asked?.map(|it| Reply::read(it).map(|it| it.status));
    let (first, found) = (first?, found?);
    ensure!(first < 300, "{request}: {first}");
    // A node that is slow to regain its lease refuses to respond.
    ensure!([status, 503].contains(&found), "after {request}: {found}");
    Ok(())
}
