//! Finds the source's clients that this cluster's optional permission checks would refuse
//! (decision 0164). A new cluster has these checks, unless a global parameter turns them off.

use anyhow::Result;
use serde_json::Value;
use warren_broker_model::definitions::OptionalCheck;

use super::check::Finding;
use super::queues::Queues;
use super::{Migration, mqtt};

impl Migration {
    pub(super) async fn check_permissions(&self, queues: &Queues) -> Result<Vec<Finding>> {
        let mut findings = Vec::new();
        // A later version may have the checks already, which it does not report.
        let is_certain = !self.source.is_warren().await? || self.source.is_version_0_4().await?;
        if self.is_new(OptionalCheck::DottedVariables).await? {
            let mut permissions = self.source.array("topic-permissions").await?;
            permissions.retain(|it| self.source.is_selected(&it["vhost"]));
            findings.extend(dotted_variables(&permissions, queues, is_certain));
        }
        if self.is_new(OptionalCheck::SharedGroups).await? {
            findings.extend(shared_groups(queues));
        }
        Ok(findings)
    }

    /// Whether this cluster can have the check, and no operator has decided about it.
    async fn is_new(&self, check: OptionalCheck) -> Result<bool> {
        let name = check.parameter();
        let at_source = self.source.array("global-parameters").await?;
        Ok(self.local.version().await? >= check.since()
            && at_source.iter().all(|it| it["name"] != name)
            && !self.local.has_parameter(name).await?)
    }
}

fn advice(check: OptionalCheck) -> String {
    let name = check.parameter();
    format!("run `warren parameter set {name} false` to allow that, or set it to true to refuse it")
}

/// It is an obstacle if a client with a dot in its identifier is known.
fn dotted_variables(permissions: &[Value], queues: &Queues, is_certain: bool) -> Option<Finding> {
    let has_variable = |it: &&Value| {
        let mut patterns = ["read", "write"]
            .into_iter()
            .filter_map(|key| it[key].as_str());
        patterns.any(|it| it.contains("{client_id}"))
    };
    let affected = Vec::from_iter(permissions.iter().filter(has_variable));
    let mut vhosts = Vec::from_iter(affected.iter().filter_map(|it| it["vhost"].as_str()));
    vhosts.sort_unstable();
    let dotted = queues.keys().find(|(vhost, name)| {
        mqtt::is_session(name) && name.contains('.') && vhosts.binary_search(&&**vhost).is_ok()
    });
    let example = dotted.map(|it| format!(", such as that of the queue '{}'", it.1));
    (!affected.is_empty()).then(|| Finding {
        is_obstacle: is_certain && dotted.is_some(),
        text: format!(
            "{} topic permissions use {{client_id}}, and in a new cluster they allow nothing for a \
             client identifier with a dot{}; {}",
            affected.len(),
            example.unwrap_or_default(),
            advice(OptionalCheck::DottedVariables)
        ),
    })
}

fn shared_groups(queues: &Queues) -> Option<Finding> {
    let groups = queues.keys().filter(|it| it.1.starts_with("mqtt-share-"));
    let groups = groups.count();
    (groups > 0).then(|| Finding {
        is_obstacle: false,
        text: format!(
            "{groups} shared MQTT subscriptions exist, and in a new cluster a user cannot join one \
             without permissions for its queue; {}",
            advice(OptionalCheck::SharedGroups)
        ),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::queues::Queue;
    use super::*;

    #[test]
    fn client_id_in_a_permission_is_an_obstacle_only_with_a_dotted_client_in_its_vhost() {
        let is_obstacle = |pattern: &str, vhost: &str, client: &str| {
            let permissions = [json!({ "vhost": "v", "read": pattern, "write": "" })];
            let key = (vhost.to_owned(), format!("mqtt-subscription-{client}qos1"));
            let queues = Queues::from([(key, Queue::default())]);
            dotted_variables(&permissions, &queues, true).map(|it| it.is_obstacle)
        };
        assert_eq!(is_obstacle("^{client_id}", "v", "a.b"), Some(true));
        assert_eq!(is_obstacle("^{client_id}", "v", "ab"), Some(false));
        assert_eq!(is_obstacle("^{client_id}", "w", "a.b"), Some(false));
        assert_eq!(is_obstacle("^{username}", "v", "a.b"), None);
    }
}
