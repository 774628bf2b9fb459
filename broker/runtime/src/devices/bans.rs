//! Lists, creates and lifts bans. The caller's API decides who may do so.

use tonic::Status;
use warren_api::admin_v1 as proto;
use warren_broker_core::definitions::{ClientRule, RuleKind, Selector};
use warren_broker_core::operations::client_rules;
use warren_cluster::task::BoxFuture;

use super::Devices;
use crate::broker::events;

const BAN_SECONDS_DEFAULT: u64 = 3600;
const PAGE_BANS: usize = 1000;

pub(super) fn selector(type_name: &str, value: &str) -> Result<Selector, Status> {
    Selector::parse(type_name, value).map_err(Status::invalid_argument)
}

impl Devices {
    /// # Errors
    /// If `after` is not the `next` of a page.
    pub fn list_bans(&self, after: &str) -> Result<proto::ListMqttBansResponse, Status> {
        let after = (!after.is_empty()).then(|| {
            let (type_name, value) = after.split_once(':').unwrap_or((after, ""));
            let invalid = |_| Status::invalid_argument("`after` is not the `next` of a page");
            Selector::parse(type_name, value).map_err(invalid)
        });
        let (after, now_ms) = (after.transpose()?, events::now_millis());
        let all = self.vhost.client_rules(RuleKind::Ban).iter();
        let mut active =
            all.filter(|it| !it.has_expired(now_ms) && Some(&it.selector) > after.as_ref());
        let page = Vec::from_iter(active.by_ref().take(PAGE_BANS));
        let last = page.last().filter(|_| active.next().is_some());
        Ok(proto::ListMqttBansResponse {
            next: last.map(|it| it.selector.to_string()),
            bans: page.into_iter().map(|it| describe(it)).collect(),
        })
    }

    /// `author` is the name that lists show as the ban's creator.
    pub fn ban<'a>(
        &'a self,
        request: &'a proto::CreateMqttBanRequest,
        author: &'a str,
    ) -> BoxFuture<'a, Result<proto::MqttBan, Status>> {
        Box::pin(async move {
            let selector = selector(&request.r#type, &request.value)?;
            let seconds = request.seconds.unwrap_or(BAN_SECONDS_DEFAULT);
            let ban = ClientRule {
                reason: request.reason.clone(),
                ..self.new_rule(RuleKind::Ban, selector, seconds, author)
            };
            self.set_rule(&ban).await?;
            Ok(describe(&ban))
        })
    }

    pub fn lift_ban<'a>(
        &'a self,
        type_name: &'a str,
        value: &'a str,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let selector = selector(type_name, value)?;
            self.clear_rule(RuleKind::Ban, &selector).await
        })
    }

    pub(super) fn new_rule(
        &self,
        kind: RuleKind,
        selector: Selector,
        seconds: u64,
        author: &str,
    ) -> ClientRule {
        let created_ms = events::now_millis();
        ClientRule {
            kind,
            vhost: self.vhost_name(),
            selector,
            reason: String::new(),
            user: author.to_owned(),
            created_ms,
            expires_ms: created_ms.saturating_add(seconds.saturating_mul(1000)),
        }
    }

    pub(super) async fn set_rule(&self, rule: &ClientRule) -> Result<(), Status> {
        let changed = self.broker.change(|it| client_rules::set(it, rule));
        Ok(changed.await?)
    }

    pub(super) async fn clear_rule(
        &self,
        kind: RuleKind,
        selector: &Selector,
    ) -> Result<(), Status> {
        let vhost = self.vhost.name();
        let changed = self
            .broker
            .change(|it| client_rules::clear(it, vhost, kind, selector));
        Ok(changed.await?)
    }
}

fn describe(ban: &ClientRule) -> proto::MqttBan {
    proto::MqttBan {
        vhost: ban.vhost.clone(),
        r#type: ban.selector.type_name().to_owned(),
        value: ban.selector.value(),
        reason: ban.reason.clone(),
        user: ban.user.clone(),
        created_ms: ban.created_ms,
        expires_ms: ban.expires_ms,
    }
}
