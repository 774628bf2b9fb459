//! `--dry-run` of `warren policy set` and `warren policy clear`.

use std::io;

use anyhow::bail;
use serde_json::{Value, json};
use tonic::Code;

use super::client::Connection;
use super::output::{self, EXIT_NO, lossy, printable};
use super::suggestions::policy_refused;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::policies_client::PoliciesClient;

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Flags {
    /// Change nothing, and show the affected queues and the messages that they would lose. The exit
    /// code is 3 if messages or queues would be removed, or if that is unknown.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// The number of queues that --dry-run lists (default: 100, at most 1000).
    #[arg(long, value_name = "COUNT", requires = "dry_run")]
    limit: Option<u32>,
}

impl Flags {
    /// Prints the preview and returns the exit code.
    pub(super) async fn run(
        &self,
        policies: &mut PoliciesClient<Connection>,
        policy: proto::Policy,
        clear: bool,
        is_json: bool,
    ) -> anyhow::Result<i32> {
        let (definition, is_operator) = (policy.definition.clone(), policy.operator);
        let request = proto::PreviewPolicyRequest {
            policy: Some(policy),
            clear,
            limit: self.limit,
        };
        let preview = match policies.preview_policy(request).await {
            Err(status) if status.code() == Code::Unimplemented => {
                bail!("--dry-run needs a node of version 0.4.0 or later. Nothing was changed")
            }
            Err(status) => return Err(policy_refused(status, &definition, is_operator)),
            Ok(response) => response.into_inner(),
        };
        let printed = match is_json {
            true => output::json(&as_json(&preview)),
            false => output::lines(lines(&preview)),
        };
        Ok(exit_code(&preview, printed)?)
    }
}

/// A closed pipe normally means success, but it must not hide a loss.
fn exit_code(preview: &proto::PreviewPolicyResponse, printed: io::Result<()>) -> io::Result<i32> {
    match may_remove(preview) {
        true => Ok(EXIT_NO),
        false => printed.map(|()| 0),
    }
}

fn may_remove(it: &proto::PreviewPolicyResponse) -> bool {
    let counts = [
        it.dropped,
        it.dead_lettered,
        it.expiring_queues,
        it.unknown_queues,
        it.unchecked,
    ];
    counts.iter().any(|count| *count > 0)
}

fn counted(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn lines(preview: &proto::PreviewPolicyResponse) -> Vec<String> {
    let mut lines = Vec::new();
    if !preview.queues.is_empty() {
        let head = [
            "QUEUE",
            "POLICY",
            "READY",
            "DROPPED",
            "DEAD-LETTERED",
            "CHANGES",
        ];
        lines = output::table_lines(head, preview.queues.iter().map(as_row));
        let all = preview.applies + preview.overridden + preview.released;
        let more = all.saturating_sub(preview.queues.len() as u64);
        lines.extend((more > 0).then(|| format!("and {}", counted(more, "more queue"))));
        lines.push(String::new());
    }
    let warnings = warnings(&preview.queues);
    if !warnings.is_empty() {
        lines.extend(warnings);
        lines.push(String::new());
    }
    lines.extend(summary(preview).iter().map(|it| printable(it)));
    lines
}

fn as_row(queue: &proto::PreviewedQueue) -> [String; 6] {
    let count = |count: Option<u64>, is_estimate: bool| match count {
        None => "unknown".to_owned(),
        Some(count) if count > 0 && is_estimate => format!("about {count}"),
        Some(count) => count.to_string(),
    };
    let [before, after] =
        [&queue.policy_before, &queue.policy_after].map(|it| it.as_deref().unwrap_or("none"));
    let value = |json: &str| match json {
        "null" => "unset".to_owned(),
        json => json.to_owned(),
    };
    let settings = queue.settings.iter();
    let settings =
        settings.map(|it| format!("{}: {} -> {}", it.key, value(&it.before), value(&it.after)));
    [
        lossy(&queue.name),
        match queue.policy_before == queue.policy_after {
            true => after.to_owned(),
            false => format!("{before} -> {after}"),
        },
        count(queue.ready, false),
        count(queue.dropped, queue.estimated),
        count(queue.dead_lettered, queue.estimated),
        Vec::from_iter(settings).join(", "),
    ]
}

/// One line per distinct warning, with the listed queues that have it.
fn warnings(queues: &[proto::PreviewedQueue]) -> Vec<String> {
    let mut groups = Vec::<(&str, &[u8], u64)>::new();
    for queue in queues {
        for warning in &queue.warnings {
            match groups.iter_mut().find(|(text, ..)| *text == warning.text) {
                Some((.., others)) => *others += 1,
                None => groups.push((warning.text.as_str(), &queue.name[..], 0)),
            }
        }
    }
    let lines = groups
        .into_iter()
        .map(|(text, first, others)| match others {
            0 => format!("{}: {text}", lossy(first)),
            _ => format!("{} and {others} more: {text}", lossy(first)),
        });
    lines.map(|it| printable(&it)).collect()
}

#[rustfmt::skip]
fn summary(it: &proto::PreviewPolicyResponse) -> Vec<String> {
    let queues = |count| counted(count, "queue");
    let about = if it.estimated { "about " } else { "" };
    let messages = |count| format!("{about}{}", counted(count, "message"));
    let is_known = it.unknown_queues == 0 && it.unchecked == 0;
    let removes = it.dropped > 0 || it.dead_lettered > 0;
    let exchanges = counted(it.exchanges, "exchange");
    let sentences = [
        (it.applies + it.exchanges > 0 || it.released == 0,
            format!("The policy would apply to {} and {exchanges}.", queues(it.applies))),
        (it.overridden > 0,
            format!("Another policy has precedence for {}.", queues(it.overridden))),
        (it.released > 0,
            format!("The policy would no longer apply to {}.", queues(it.released))),
        (it.unsuited > 0, format!("{} would ignore it, because of a key for another queue type.",
            counted(it.unsuited, "matching queue"))),
        (it.dropped > 0, format!("It would drop {} immediately.", messages(it.dropped))),
        (it.dead_lettered > 0,
            format!("It would dead-letter {} immediately.", messages(it.dead_lettered))),
        (is_known && !removes, "No message would be removed immediately.".to_owned()),
        (it.expiring_queues > 0, format!("{} with {} would be deleted unless a client uses them.",
            queues(it.expiring_queues), counted(it.expiring_messages, "message"))),
        (it.unknown_queues > 0, format!("The loss is unknown for {} whose length or dead letters \
            could not be checked.",
            queues(it.unknown_queues))),
        (it.unchecked > 0, format!("The time limit left {} queues and exchanges unchecked.",
            it.unchecked)),
        (it.exchanges_losing_alternate > 0, format!(
            "{} would lose the alternate exchange and drop unroutable messages: {}.",
            counted(it.exchanges_losing_alternate, "exchange"), it.losing_alternate.join(", "))),
        (true, "This was a dry run. Nothing was changed.".to_owned()),
    ];
    let shown = sentences.into_iter().filter(|(is_shown, _)| *is_shown);
    shown.map(|(_, text)| text).collect()
}

/// Uses the field names of the HTTP API.
fn as_json(it: &proto::PreviewPolicyResponse) -> Value {
    let parsed = |json: &str| serde_json::from_str::<Value>(json).unwrap_or_default();
    let queues = it.queues.iter().map(|queue| {
        let settings = queue.settings.iter().map(
            |it| json!({ "key": it.key, "before": parsed(&it.before), "after": parsed(&it.after) }),
        );
        let warnings = queue.warnings.iter();
        let warnings = warnings.map(|it| json!({ "kind": it.kind, "text": it.text }));
        json!({
            "name": lossy(&queue.name),
            "relation": queue.relation,
            "policy_before": queue.policy_before,
            "policy_after": queue.policy_after,
            "messages_ready": queue.ready,
            "dropped": queue.dropped,
            "dead_lettered": queue.dead_lettered,
            "estimated": queue.estimated,
            "settings": Vec::from_iter(settings),
            "warnings": Vec::from_iter(warnings),
        })
    });
    json!({
        "applies": it.applies,
        "overridden": it.overridden,
        "released": it.released,
        "unsuited": it.unsuited,
        "dropped": it.dropped,
        "dead_lettered": it.dead_lettered,
        "estimated": it.estimated,
        "expiring_queues": it.expiring_queues,
        "expiring_messages": it.expiring_messages,
        "unknown_queues": it.unknown_queues,
        "warned_queues": it.warned_queues,
        "unchecked": it.unchecked,
        "exchanges": it.exchanges,
        "exchanges_losing_alternate": it.exchanges_losing_alternate,
        "losing_alternate": it.losing_alternate,
        "queues": Vec::from_iter(queues),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_loss_is_never_reported_as_no_loss() {
        let queue = proto::PreviewedQueue {
            name: "a\x1b[2J".into(),
            policy_after: Some("short".to_owned()),
            dead_lettered: Some(0),
            ..Default::default()
        };
        let mut preview = proto::PreviewPolicyResponse {
            applies: 3,
            unknown_queues: 1,
            queues: vec![queue],
            ..Default::default()
        };
        let text = lines(&preview).join("\n");
        for expected in ["none -> short", "and 2 more queues", "unknown for 1 queue "] {
            assert!(text.contains(expected), "{text}");
        }
        assert!(
            !text.contains("No message") && !text.contains('\x1b'),
            "{text}"
        );
        let closed = Err(io::ErrorKind::BrokenPipe.into());
        assert_eq!(exit_code(&preview, closed).ok(), Some(EXIT_NO));

        preview.unknown_queues = 0;
        assert!(lines(&preview).join("\n").contains("No message"));
        assert!(!may_remove(&preview));
    }
}
