//! The table of checks. Users name checks in their pipelines, so a released name never changes.

#[derive(PartialEq, Eq, Debug)]
pub struct Check {
    pub name: &'static str,
    /// A section of the production checklist. A check without one runs with every section.
    pub category: &'static str,
    /// An error fails `warren doctor`. A warning fails it only with `--strict`.
    pub is_error: bool,
    pub fix: &'static str,
}

const ERROR: bool = true;
const WARNING: bool = false;

macro_rules! checks {
    ($($constant:ident $name:literal $category:literal $is_error:ident $fix:literal;)*) => {
        $(pub(super) const $constant: &Check =
            &Check { name: $name, category: $category, is_error: $is_error, fix: $fix };)*
        pub const CHECKS: &[&Check] = &[$($constant),*];
    };
}

checks! {
    NODE_UNCHECKED "node-unchecked" "" ERROR
        "Start or upgrade the node, or remove it with `warren node remove`, and check again.";
    NODE_RESTARTING "node-restarting" "" WARNING
        "Do not stop another node. Check again when the node is running.";

    RELEASE_BUILD "release-build" "machines" WARNING
        "Run a release build on Linux.";
    NODE_COUNT "node-count" "machines" ERROR
        "Run at least three nodes.";
    SHARED_MACHINE "shared-machine" "machines" WARNING
        "Run each node on its own machine. On Kubernetes, spread the pods by host name.";
    ZONES "zones" "machines" WARNING
        "Spread the nodes over three zones, and set warren.zone or warren.kubernetes.node_name.";
    EPHEMERAL_DISK "ephemeral-disk" "machines" ERROR
        "Put the data directory on a persistent volume.";
    FILE_SYSTEM "file-system" "machines" WARNING
        "Put the data directory on a local disk or block volume with ext4 or XFS.";
    DISK_SPACE "disk-space" "machines" WARNING
        "Enlarge the disk to hold your largest backlog.";
    LOG_SYNC "log-sync" "machines" ERROR
        "Set warren.storage.sync (formerly log.sync) to `data`.";
    CLOCK "clock" "machines" ERROR
        "Synchronise the clocks of all machines with NTP.";
    OPEN_FILES "open-files" "machines" WARNING
        "Raise the limit with systemd's LimitNOFILE, `ulimit -n` or the container runtime.";
    MEMORY "memory" "machines" WARNING
        "Lower vm_memory_high_watermark to at most 80 % of the memory, or add memory.";

    GUEST_USER "guest-user" "security" ERROR
        "Add your own administrator, and run `warren user delete guest`.";
    WEAK_PASSWORD "weak-password" "security" ERROR
        "Set a random password with `warren user password NAME --disconnect`.";
    PASSWORD_HASH "password-hash" "security" WARNING
        "Leave password_hashing_module unset, and set the password again with `warren user \
         password NAME`.";
    ADMINISTRATOR_CLIENT "administrator-client" "security" ERROR
        "Give each application its own user, for example with `warren user add NAME --role ROLE`.";
    BROAD_PERMISSIONS "broad-permissions" "security" WARNING
        "Restrict the patterns with `warren user permissions set`, or use a predefined role.";
    TOPIC_OVERLAP "topic-overlap" "security" WARNING
        "Rename one of the users, or write its topic permissions without {username}.";
    OPTIONAL_CHECK "optional-check" "security" WARNING
        "Prepare your applications as the security reference describes under \"Optional checks\", \
         and run `warren parameter set NAME true`.";
    AMQP_TLS "amqp-tls" "security" ERROR
        "Configure listeners.ssl and ssl_options, and set listeners.tcp to `none`. Do the same for \
         the listeners of the other protocols. With the Helm chart, set tls.enabled=true instead.";
    HTTP_TLS "http-tls" "security" ERROR
        "Configure management.ssl, and set management.tcp.ip to 127.0.0.1. With the Helm chart, \
         set tls.enabled=true instead.";
    CERTIFICATE_EXPIRY "certificate-expiry" "security" ERROR
        "Replace the certificate files. The node loads them without a restart.";
    AUTH_PROVIDER "auth-provider" "security" ERROR
        "Check the provider, its address and its CA. `warren auth explain` tries a login.";
    AUTH_TLS "auth-tls" "security" ERROR
        "Connect to the provider with TLS and verify_peer, and keep passwords out of URLs.";
    CORS "cors" "security" WARNING
        "List the allowed origins in management.cors.allow_origins.";
    ROOT "root" "security" ERROR
        "Run the node under its own account. On Kubernetes, set runAsNonRoot.";
    PRIVILEGE_ESCALATION "privilege-escalation" "security" WARNING
        "Set systemd's NoNewPrivileges=yes, or on Kubernetes allowPrivilegeEscalation: false.";
    FILE_PERMISSIONS "file-permissions" "security" ERROR
        "Run `chmod o-rwx` on the file. On Kubernetes, mount the Secret with defaultMode: 0440.";
    JOIN_TOKEN "join-token" "security" WARNING
        "When all nodes have joined, run `warren cluster token-revoke ID`.";
    BACKUP_TLS "backup-tls" "security" WARNING
        "Use an https:// URL as the S3 endpoint.";

    PUBLISHER_CONFIRMS "publisher-confirms" "applications" WARNING
        "Enable publisher confirms, and publish again if a confirm is negative or missing.";
    AUTO_ACK "auto-ack" "applications" WARNING
        "Acknowledge each message after it has been processed.";
    SHARED_CONNECTION "shared-connection" "applications" WARNING
        "Use separate connections, so that a blocked publisher does not block acknowledgements.";
    TRANSIENT_QUEUE "transient-queue" "applications" WARNING
        "Declare the queues as durable.";
    DEAD_LETTER "dead-letter" "applications" WARNING
        "Set `dead-letter-exchange` with `warren policy set`.";
    LENGTH_LIMIT "length-limit" "applications" WARNING
        "Set `max-length` or `max-length-bytes` with `warren policy set`.";

    CLUSTER_HEALTH "cluster-health" "operations" ERROR
        "Run `warren cluster status`, and follow its advice.";
    CATCHING_UP "catching-up" "operations" WARNING
        "Wait until `warren cluster check --redundancy` passes.";
    MESSAGE_FLOW "message-flow" "operations" WARNING
        "Run `warren problem list`, and follow its advice or mute the problem.";
    VERSIONS "versions" "operations" WARNING
        "Finish the rolling upgrade.";
    BACKUP "backup" "operations" ERROR
        "Set warren.backup.time, and run `warren backup create` to see whether backups work.";
    BACKUP_LOCATION "backup-location" "operations" ERROR
        "Set warren.backup.s3.url, or set warren.backup.folder to a network share.";
    BOOTSTRAP_TOKEN "bootstrap-token" "operations" WARNING
        "Move warren.bootstrap_token_file to another disk than the data.";
    DEFAULT_PASS "default-pass" "operations" WARNING
        "Run `warren user password NAME` with the configured password, or correct default_pass.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checklist_names_every_check_in_its_section_with_its_severity() {
        let page = include_str!("../../../../docs/operate/production-checklist.md");
        for check in CHECKS {
            let is_own = |it: &&str| it.to_lowercase().starts_with(check.category);
            let section = page.split("\n## ").find(is_own).expect("has a section");
            let name = match check.is_error {
                true => format!("**`{}`**", check.name),
                false => format!(" `{}`", check.name),
            };
            assert!(section.contains(&name), "{name}");
        }
    }
}
