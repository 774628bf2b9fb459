//! Start scripts, settings that change at run time, and configured limits.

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
        ("ping", format!("pid: {}\n", read("pid")?).as_str(), 0),
        ("ping", "watermark_limit: 2400000000\n", 0),
        ("set_vm_memory_high_watermark 0", "watermark_limit: 0\n", 69),
        (
            "set_vm_memory_high_watermark absolute 3GB",
            ": 3000000000\n",
            0,
        ),
        ("set_cluster_name shop", "cluster_name: shop\n", 0),
        (
            "set_disk_free_limit mem_relative 0.01",
            "limit: 40000000\n",
            0,
        ),
        ("set_log_level info", "", 0),
        ("set_disk_free_limit 900PB", "disk\"", 69),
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

    // A socket's path must be short.
    let path = std::env::temp_dir().join(format!("warren-notify-{}", std::process::id()));
    let (systemd, mut message) = (UnixDatagram::bind(&path)?, [0; 7]);
    systemd.set_read_timeout(Some(Duration::from_secs(60)))?;
    let _server = service.start(&[("NOTIFY_SOCKET", &path.to_string_lossy())])?;
    systemd.recv(&mut message)?;
    fs::remove_file(path)?;
    ensure!(&message == b"READY=1");
    ensure!(service.run("rabbitmqctl status", 0)?.contains("2400000000"));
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
    service.prints("rabbitmq-plugins list -E -m", "rabbitmq_management\n")?;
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
