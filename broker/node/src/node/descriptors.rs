//! Divides the file descriptor limit between the listeners, and reserves enough for the log, the
//! local store and peer links.

use anyhow::ensure;

/// For the log's files, the local store, links, and what the node listens on.
const KEPT: usize = 192;
/// With fewer there would be next to none for clients.
const LEAST: usize = 256;

/// Connections that each port may have open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DescriptorBudget {
    pub(crate) amqp: usize,
    /// Without links.
    pub(crate) cluster: usize,
    pub(crate) http: usize,
    pub(crate) metrics: usize,
}

impl DescriptorBudget {
    /// Shares out what the process may have, once the limit is as high as it goes.
    ///
    /// # Errors
    /// When that is too little for a node.
    pub(crate) fn of_this_process() -> anyhow::Result<Self> {
        Self::of(raise_limit())
    }

    fn of(limit: usize) -> anyhow::Result<Self> {
        ensure!(
            limit >= LEAST,
            "the open file limit is {limit}, but a node needs {LEAST} plus one per client; raise \
             it with ulimit -n or systemd's LimitNOFILE"
        );
        let free = limit - KEPT;
        let cluster = (free / 8).clamp(26, 1664);
        let http = (free / 16).clamp(8, 1024);
        let metrics = (free / 32).clamp(4, 128);
        Ok(Self {
            amqp: free - cluster - http - metrics,
            cluster,
            http,
            metrics,
        })
    }

    /// Clients that may be connected, where the configuration may allow fewer.
    pub(crate) fn clients(&self, configured: Option<usize>) -> usize {
        configured.map_or(self.amqp, |configured| configured.min(self.amqp))
    }
}

/// Raises the soft limit on descriptors to the hard one; gives the limit.
fn raise_limit() -> usize {
    usize::try_from(warren_platform::raise_descriptor_limit()).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ports_together_leave_what_the_log_needs() {
        for limit in [256, 300, 1024, 4096, 65_536, 1 << 20] {
            let shares = DescriptorBudget::of(limit).expect("enough for a node");
            let DescriptorBudget {
                amqp,
                cluster,
                http,
                metrics,
            } = shares;
            assert_eq!(amqp + cluster + http + metrics + KEPT, limit);
            assert!(amqp >= cluster, "{shares:?}");
        }
        let told = DescriptorBudget::of(255).expect_err("too few").to_string();
        assert!(told.contains("255") && told.contains("ulimit"), "{told}");
    }

    #[test]
    fn the_configuration_allows_fewer_clients_and_not_more() {
        let shares = DescriptorBudget::of(1024).expect("enough for a node");
        assert_eq!(shares.clients(None), shares.amqp);
        assert_eq!(shares.clients(Some(7)), 7);
        assert_eq!(shares.clients(Some(1 << 20)), shares.amqp);
    }
}
