//! Start scripts, settings that change at run time, and configured limits.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;

use super::*;

/// Kills a detached node if its test fails.
struct Detached<'a>(&'a Service);

impl Drop for Detached<'_> {
    fn drop(&mut self) {
        let _ = self.0.shell("read pid < pid || kill -9 $pid").output();
    }
}

pub(crate) fn drop_in_starts_detached_changes_settings_and_shuts_down(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let conf = "total_memory_available_override_value = 4GB\nlog.dir = logs\nlog.file = a.log\n\
                log.file.level = error";
    let mounted = [
        ("rabbitmq.conf", conf),
        ("rabbitmq-env.conf", "PID_FILE=$PWD/pid"),
    ];
    let service = Service::new(context, "drop-in-detached", &mounted)?;
    let read = |name| fs::read_to_string(service.0.folder().join(name));
    let _detached = Detached(&service);
    service.run("WARREN_HEARTBEAT=x rabbitmq-server -detached", 1)?;
    service.run("rabbitmq-server -detached; rabbitmqctl wait -t 60 pid", 0)?;
    for (command, fact, alarm_code) in [
        ("ping", format!("OS PID: {}\n", read("pid")?).as_str(), 0),
        ("ping", "watermark setting: 2.4 gb\n", 0),
        ("ping", "/conf.d/99-ports.conf\n", 0),
        ("ping", "/logs/a.log\n", 0),
        ("ping", "File Descriptors\n\nTotal: ", 0),
        ("ping", ", available CPU cores: ", 0),
        (
            "set_vm_memory_high_watermark 0",
            "watermark setting: 0 gb\n",
            69,
        ),
        (
            "set_vm_memory_high_watermark absolute 3GB",
            "setting: 3 gb\n",
            0,
        ),
        ("set_cluster_name shop", "Cluster name: shop\n", 0),
        (
            "set_disk_free_limit mem_relative 0.01",
            "space watermark: 0.04 gb\n",
            0,
        ),
        ("set_log_level info", "", 0),
        ("set_disk_free_limit 900PB", "Free disk space alarm", 69),
    ] {
        let script =
            format!("rabbitmqctl {command}; rabbitmqctl status; rabbitmqctl cluster_status");
        let status = service.run(&script, 0)?;
        ensure!(status.contains(fact), "{command}: {status}");
        service.run("rabbitmqctl check_local_alarms", alarm_code)?;
    }
    ensure!(service.run("rabbitmqctl alarms", 0)?.contains("disk"));
    service.run("rabbitmqctl set_vm_memory_high_watermark 7", 65)?;
    service.run(
        "rabbitmqctl set_disk_free_limit 1MB; rabbitmqctl shutdown",
        0,
    )?;
    let log = read("logs/a.log")?;
    ensure!(
        log.contains("900PB") && !log.contains("3GB") && log.contains("stopping"),
        "{log}"
    );
    ensure!(read("pid").is_err());
    service.run("rabbitmqctl stop", 69)?;
    service.run("rabbitmqctl stop --idempotent", 0)?;
    restart_under_systemd(&service)
}

/// A restart reports readiness and forgets the changed settings, but the audit log keeps them.
fn restart_under_systemd(service: &Service) -> Result<()> {
    // A socket's path must be short.
    let path = std::env::temp_dir().join(format!("warren-notify-{}", std::process::id()));
    let (systemd, mut message) = (UnixDatagram::bind(&path)?, [0; 7]);
    systemd.set_read_timeout(Some(Duration::from_secs(60)))?;
    let _server = service.start(&[("NOTIFY_SOCKET", &path.to_string_lossy())])?;
    systemd.recv(&mut message)?;
    fs::remove_file(path)?;
    ensure!(&message == b"READY=1");
    ensure!(service.run("rabbitmqctl status", 0)?.contains("2.4 gb"));
    let audit = service.run("warren audit --json", 0)?;
    ensure!(
        audit.contains("900PB") && audit.contains("node.shutdown"),
        "{audit}"
    );
    Ok(())
}

pub(crate) fn drop_in_applies_configured_limits_and_paths(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let conf = "vhost_max = 2\ncluster_queue_limit = 1\ncluster_exchange_limit = 1\n\
                channel_max_per_node = 1\nmanagement.http.max_body_size = 99\nprometheus.path = /m";
    let mounted = [("rabbitmq.conf", conf), ("enabled_plugins", "[].")];
    let service = Service::new(context, "drop-in-limits", &mounted)?;
    service.run(
        "rabbitmq-plugins enable rabbitmq_management rabbitmq_prometheus",
        0,
    )?;
    service.run("rabbitmq-plugins disable --offline rabbitmq_prometheus", 0)?;
    service.prints("rabbitmq-plugins -q list -E -m", "rabbitmq_management\n")?;
    let _server = service.start(&[])?;
    service.run("test -d \"$(rabbitmq-server --print-data-dir)/lane-0\"", 0)?;
    let api = Api::of(&service.0).login("guest", "guest");
    for (status, request, body) in [
        (201, "PUT /api/vhosts/second", "{}"),
        (400, "PUT /api/vhosts/third", "{}"),
        (
            400,
            "POST /api/definitions",
            r#"{"vhosts":[{"name":"third"}]}"#,
        ),
        (201, "PUT /api/queues/%2F/a", r#"{"durable":true}"#),
        (204, "PUT /api/queues/%2F/a", r#"{"durable":true}"#),
        (400, "PUT /api/queues/%2F/b", r#"{"durable":true}"#),
        (400, "PUT /api/exchanges/%2F/a", r#"{"type":"direct"}"#),
        (400, "PUT /api/vhosts/second", &format!("{:100}", "{}")),
    ] {
        api.must(status, request, body)?;
    }
    crate::http::get(&service.0.address("metrics"), "/m/per-object")?;
    runtime.block_on(async {
        let first = service.client("guest:guest", "%2f").await?;
        let second = service.client("guest:guest", "%2f").await;
        must_fail("a second channel", second, "limit of (1)")?;
        first.close().await
    })
}

pub(crate) fn drop_in_switches_protocols_and_keys_while_it_runs(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    const SECRET: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY";
    const TOKEN: &str = "eyJhbGciOiJIUzI1NiIsImtpZCI6Im5ldyJ9.\
        eyJhdWQiOiJyYWJiaXRtcSIsInN1YiI6ImFubiIsImV4cCI6OTk5OTk5OTk5\
        OSwic2NvcGUiOiJyYWJiaXRtcS5yZWFkOiovKiJ9.TvF0Qre7JPv7essPVHzVZc35M6p1FZ-erT8Y0F83F-4";
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let mqtt = format!("127.0.0.1:{}", system::free_port()?);
    let conf = format!(
        "mqtt.listeners.tcp.1 = {mqtt}\nstomp.listeners.tcp.1 = {}\nauth_backends.1 = internal\n\
         auth_backends.2 = oauth2\nauth_oauth2.resource_server_id = rabbitmq\n\
         auth_oauth2.signing_keys.old = {{\"kty\":\"oct\",\"k\":\"{SECRET}\"}}",
        taken.local_addr()?
    );
    let mounted = [("rabbitmq.conf", &*conf), ("enabled_plugins", "[].")];
    let service = Service::new(context, "drop-in-switches", &mounted)?;
    let _server = service.start(&[])?;
    let listed = |names| service.prints("rabbitmq-plugins -q list -E -m", names);
    service.run("rabbitmq-plugins enable rabbitmq_stomp", 69)?;
    listed("")?;
    service.run("rabbitmq-plugins enable rabbitmq_mqtt", 0)?;
    listed("rabbitmq_mqtt\n")?;
    let mut device = TcpStream::connect(&mqtt)?;
    let mut connack = [0; 4];
    device.set_read_timeout(Some(Duration::from_secs(60)))?;
    device.write_all(b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01a")?;
    device.read_exact(&mut connack)?;
    ensure!(connack == [0x20, 2, 0, 0]);
    service.run("rabbitmq-plugins disable rabbitmq_mqtt", 0)?;
    ensure!(TcpStream::connect(&mqtt).is_err() && device.read(&mut connack)? == 0);
    listed("")?;

    let log_in =
        |login: &str| runtime.block_on(async { service.client(login, "%2f").await?.close().await });
    let token = format!("ann:{TOKEN}");
    ensure!(log_in(&token).is_err());
    let key = format!(r#"{{"kty":"oct","k":"{SECRET}"}}"#);
    service.run(
        &format!("rabbitmqctl add_signing_key new --json '{key}'"),
        0,
    )?;
    log_in(&token)?;
    let records =
        service.run("warren audit --json", 0)? + &fs::read_to_string(service.0.log_path())?;
    ensure!(records.contains("signing_keys.new") && !records.contains(SECRET));

    service.run("rabbitmq-upgrade drain", 0)?;
    ensure!(log_in("guest:guest").is_err());
    service.run("rabbitmq-upgrade revive", 0)?;
    log_in("guest:guest")
}
