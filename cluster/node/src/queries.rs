//! Lets the application query other nodes, with one registered handler per topic.
//!
//! Invariants:
//! - Only cluster members get a response.
//! - The sizes of requests and responses, and their duration, are limited.
//! - A node that does not know a topic, such as an older version, returns an error.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use warren_cluster_core::ids::NodeId;

use crate::cluster::Cluster;
use crate::peers::lock;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

type Answering = Pin<Box<dyn Future<Output = Result<Bytes, String>> + Send>>;
type Answerer = Arc<dyn Fn(Bytes) -> Answering + Send + Sync>;

/// Who answers which topic at this node.
#[derive(Default)]
pub(crate) struct Topics(Mutex<BTreeMap<&'static str, Answerer>>);

impl Topics {
    pub(crate) async fn answer(&self, topic: &str, question: Bytes) -> Result<Bytes, String> {
        let answerer = lock(&self.0).get(topic).cloned();
        let answerer =
            answerer.ok_or_else(|| format!("the node does not support `{topic}` requests"))?;
        answerer(question).await
    }
}

impl Cluster {
    /// Answers questions of this topic from here on. The cluster keeps `answerer` for as long as
    /// it lives: what owns the cluster is best held weakly there.
    pub fn answer<F>(
        &self,
        topic: &'static str,
        answerer: impl Fn(Bytes) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Bytes, String>> + Send + 'static,
    {
        let boxed: Answerer = Arc::new(move |question| Box::pin(answerer(question)));
        lock(&self.rpc.topics.0).insert(topic, boxed);
    }

    /// Asks a member, which may be this node, a question of up to 15 KiB.
    ///
    /// # Errors
    /// Why there is no answer within five seconds.
    pub async fn ask(&self, node: NodeId, topic: &str, question: Bytes) -> Result<Bytes, String> {
        if node == self.node() {
            return self.rpc.topics.answer(topic, question).await;
        }
        let asking = self.rpc.ask(node, topic, question);
        let asked = tokio::time::timeout(ANSWER_TIMEOUT, asking).await;
        asked.unwrap_or_else(|_| {
            self.rpc.forget(node);
            Err("the node does not respond".to_owned())
        })
    }
}
