//! `warren queue pause` and `warren queue resume`.

use clap::Subcommand;

use super::client::{Target, refused};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::queues_client::QueuesClient;

#[derive(Subcommand)]
pub(crate) enum Action {
    /// Stop a queue's deliveries. Its consumers stay connected, and publishing continues.
    Pause {
        /// The queue name.
        name: String,
        /// The virtual host.
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
        /// How long to pause, such as 15m or 1h. Without it, the pause does not end by itself.
        #[arg(long = "for", value_name = "DURATION", value_parser = super::cluster::seconds)]
        seconds: Option<u64>,
        /// A note for other operators.
        #[arg(long)]
        reason: Option<String>,
    },
    /// Continue the deliveries of a paused queue.
    Resume {
        /// The queue name.
        name: String,
        /// The virtual host.
        #[arg(long, value_name = "NAME", default_value = "/")]
        vhost: String,
    },
}

pub(crate) async fn run(action: Action, target: &Target) -> anyhow::Result<()> {
    let mut queues = QueuesClient::new(target.connect().await?);
    match action {
        Action::Pause {
            name,
            vhost,
            seconds,
            reason,
        } => {
            let request = proto::PauseQueueRequest {
                vhost,
                name: name.into(),
                seconds,
                reason: reason.unwrap_or_default(),
            };
            queues.pause_queue(request).await.map_err(refused)?;
        }
        Action::Resume { name, vhost } => {
            let name = name.into();
            let request = proto::ResumeQueueRequest { vhost, name };
            let response = queues.resume_queue(request).await.map_err(refused)?;
            if !response.get_ref().was_paused {
                eprintln!("warren: warning: the queue was not paused");
            }
        }
    }
    Ok(())
}
