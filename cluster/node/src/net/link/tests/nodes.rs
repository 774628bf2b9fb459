//! Tests links between the nodes of one cluster.

use super::*;

fn numbered(number: u32) -> [Bytes; 2] {
    [
        Bytes::from_static(b"number "),
        Bytes::from(number.to_string()),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_exchange_messages_of_all_classes() {
    let cluster = Cluster::new(1);
    let mut nodes = [
        Node::start(&cluster, 1).await,
        Node::start(&cluster, 2).await,
        Node::start(&cluster, 3).await,
    ];
    join(&mut nodes).await;
    for from in &nodes {
        for to in 1..=3 {
            let sent = from
                .links
                .send(NodeId(to), TrafficClass::Control, numbered(to as u32));
            assert_eq!(sent, from.id.0 != to, "a node has no link to itself");
            for class in [TrafficClass::Data, TrafficClass::Effects] {
                from.links
                    .send(NodeId(to), class, numbered(from.id.0 as u32));
            }
        }
    }
    for node in &mut nodes {
        for class in TrafficClass::ALL {
            let mut senders = Vec::new();
            for _ in 0..2 {
                let (from, bytes) = node.message(class).await;
                let number = if class == TrafficClass::Control {
                    node.id.0
                } else {
                    from.0
                };
                assert_eq!(bytes, format!("number {number}"));
                senders.push(from.0);
            }
            senders.sort_unstable();
            let others = [1, 2, 3].into_iter().filter(|&id| id != node.id.0);
            assert_eq!(senders, others.collect::<Vec<u64>>());
        }
    }
    assert!(
        !nodes[0]
            .links
            .send(NodeId(9), TrafficClass::Data, numbered(1)),
        "a stranger"
    );
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_classes_stay_in_order_around_a_large_message() {
    let cluster = Cluster::new(1);
    let [one, mut two] = pair(&cluster).await;
    let body: Bytes = (0..16u32 << 20)
        .map(|at| (at % 253) as u8)
        .collect::<Vec<u8>>()
        .into();
    let to = NodeId(2);
    assert!(one.links.send(to, TrafficClass::Data, numbered(0)));
    assert!(
        one.links
            .send(to, TrafficClass::Data, [body.slice(..5), body.slice(5..)])
    );
    for number in 1..=1000 {
        assert!(one.links.send(to, TrafficClass::Data, numbered(number)));
        assert!(one.links.send(to, TrafficClass::Control, numbered(number)));
        assert!(one.links.send(to, TrafficClass::Effects, numbered(number)));
    }
    let (_, first) = two.message(TrafficClass::Data).await;
    assert_eq!(first, "number 0");
    let (_, large) = two.message(TrafficClass::Data).await;
    assert!(large == body);
    for number in 1..=1000 {
        for class in TrafficClass::ALL {
            assert_eq!(two.message(class).await.1, format!("number {number}"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_is_linked_again() {
    let cluster = Cluster::new(1);
    let [mut one, two] = pair(&cluster).await;
    let address = two.port.address();
    two.stop().await;
    one.lost(2).await;
    assert!(
        !one.links.send(NodeId(2), TrafficClass::Data, numbered(1)),
        "nobody is there"
    );
    assert_eq!(one.links.status()[0].dropped, [0, 1, 0]);
    let mut two = Node::start_at(address, &keys(&cluster, 2), options(2)).await;
    two.links.set_peers(vec![one.as_peer()]);
    assert_eq!(one.connected(2).await, 2, "its new incarnation");
    assert_eq!(two.connected(1).await, 1);
    assert!(one.links.send(NodeId(2), TrafficClass::Data, numbered(2)));
    assert_eq!(two.message(TrafficClass::Data).await.1, "number 2");
    assert!(
        two.links
            .send(NodeId(1), TrafficClass::Control, numbered(3))
    );
    assert_eq!(one.message(TrafficClass::Control).await.1, "number 3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_node_is_reached_at_its_new_address() {
    let cluster = Cluster::new(1);
    let [mut one, two] = pair(&cluster).await;
    two.stop().await;
    one.lost(2).await;
    let any = "127.0.0.1:0".parse().expect("an address");
    let two = Node::start_at(any, &keys(&cluster, 2), options(2)).await;
    two.links.set_peers(vec![one.as_peer()]);
    // The addresses are a closed port and then a host name.
    let named = format!("localhost:{}", two.port.address().port());
    let nobody = "127.0.0.1:1".to_owned();
    one.links.set_peers(vec![(NodeId(2), vec![nobody, named])]);
    assert_eq!(one.connected(2).await, 2);
    // A new address does not end the established link.
    one.links
        .set_peers(vec![(NodeId(2), vec!["127.0.0.1:1".to_owned()])]);
    assert!(one.links.send(NodeId(2), TrafficClass::Data, numbered(1)));
    assert_eq!(one.links.status()[0].connected, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_address_does_not_delay_other_known_or_new_addresses() {
    let (cluster, any) = (Cluster::new(1), "127.0.0.1:0".parse().expect("an address"));
    for is_known_at_first in [true, false] {
        // The attempt at the silent address outlasts the test.
        let patient = LinkOptions {
            handshake_timeout: 100 * DEADLINE,
            ..options(1)
        };
        let mut one = Node::start_at(any, &keys(&cluster, 1), patient).await;
        let two = Node::start(&cluster, 2).await;
        two.links.set_peers(vec![one.as_peer()]);
        let silent = tokio::net::TcpListener::bind(any).await.expect("binds");
        let outdated = silent.local_addr().expect("an address").to_string();
        let both = vec![outdated.clone(), two.port.address().to_string()];
        let first = match is_known_at_first {
            true => both.clone(),
            false => vec![outdated],
        };
        one.links.set_peers(vec![(two.id, first)]);
        let _unanswered = silent.accept().await.expect("a connection");
        one.links.set_peers(vec![(two.id, both)]);
        one.connected(2).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_address_is_kept_for_as_long_as_the_node_is_a_peer() {
    let cluster = Cluster::new(1);
    let [one, two] = pair(&cluster).await;
    let (mut sources, ip) = (one.links.sources(), two.port.address().ip());
    let recorded = sources.wait_for(|it| it.get(&two.id) == Some(&ip));
    assert!(tokio::time::timeout(DEADLINE, recorded).await.is_ok());
    let peer = two.id;
    two.stop().await;
    assert!(sources.borrow().contains_key(&peer));
    one.links.set_peers(Vec::new());
    assert!(sources.borrow().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_connects_before_it_is_known_is_not_reported() {
    let cluster = Cluster::new(1);
    let patient = LinkOptions {
        newcomer_grace: Duration::from_secs(3600),
        ..options(1)
    };
    let any = "127.0.0.1:0".parse().expect("an address");
    let mut one = Node::start_at(any, &keys(&cluster, 1), patient).await;
    let mut two = Node::start(&cluster, 2).await;
    two.links.set_peers(vec![one.as_peer()]);
    two.fault(1, "node 2 is not a peer of this node").await;
    one.links.set_peers(vec![two.as_peer()]);
    two.connected(1).await;
    one.connected(2).await;
    assert!(one.kept.is_empty(), "{:?}", one.kept);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_peer_is_disconnected() {
    let cluster = Cluster::new(1);
    let [mut one, mut two] = pair(&cluster).await;
    one.links.set_peers(Vec::new());
    one.lost(2).await;
    two.lost(1).await;
    assert_eq!(one.refused().await, Refusal::NotAPeer(NodeId(2)));
    two.fault(1, "node 2 is not a peer of this node").await;
    assert!(one.links.status().is_empty());
    one.links.set_peers(vec![two.as_peer()]);
    two.connected(1).await;
    one.connected(2).await;
    // Even if the peer is added again immediately, the loss is reported before the new link.
    for _ in 0..20 {
        one.links.set_peers(Vec::new());
        one.links.set_peers(vec![two.as_peer()]);
        one.connected(2).await;
        let lost = one
            .kept
            .iter()
            .position(|event| matches!(event, Event::Lost(_)));
        one.kept
            .remove(lost.expect("lost before it was linked again"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_queue_is_bounded_in_bytes() {
    let cluster = Cluster::new(1);
    let any = "127.0.0.1:0".parse().expect("an address");
    let limit = 1 << 20;
    let small = LinkOptions {
        data_bytes_limit: limit,
        ..options(1)
    };
    let one = Node::start_at(any, &keys(&cluster, 1), small).await;
    let mut nodes = [one, Node::start(&cluster, 2).await];
    join(&mut nodes).await;
    let [one, mut two] = nodes;
    two.room.send_replace(false);
    let body = Bytes::from(vec![0; 100_000]);
    let mut sent = 0;
    // The socket buffers fill first, and then the queue.
    let filled = async {
        while one.links.send(
            NodeId(2),
            TrafficClass::Data,
            [numbered(sent)[1].clone(), body.clone()],
        ) {
            sent += 1;
            let waiting = one.links.status()[0].waiting_bytes[1];
            assert!(waiting <= limit + body.len() + 1000, "{waiting} bytes wait");
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, filled)
        .await
        .expect("it fills");
    assert!(sent > 9, "{sent}");
    assert_eq!(one.links.status()[0].dropped, [0, 1, 0]);
    assert!(
        one.links
            .send(NodeId(2), TrafficClass::Control, numbered(0)),
        "control has its own"
    );
    assert_eq!(two.message(TrafficClass::Control).await.1, "number 0");
    two.room.send_replace(true);
    for number in 0..sent {
        let (_, message) = two.message(TrafficClass::Data).await;
        let wanted = number.to_string();
        assert_eq!(message.len(), wanted.len() + body.len());
        assert_eq!(message[..wanted.len()], *wanted.as_bytes());
    }
    assert!(
        !one.links
            .send(NodeId(2), TrafficClass::Control, vec![body; 11]),
        "too large for control"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_writes_the_queued_messages() {
    let cluster = Cluster::new(1);
    let patient = LinkOptions {
        stop_timeout: DEADLINE,
        ..options(1)
    };
    let any = "127.0.0.1:0".parse().expect("an address");
    let one = Node::start_at(any, &keys(&cluster, 1), patient).await;
    let mut nodes = [one, Node::start(&cluster, 2).await];
    join(&mut nodes).await;
    let [one, mut two] = nodes;
    // The messages exceed the capacity of the sockets' buffers.
    let body = Bytes::from(vec![1; 1 << 20]);
    for _ in 0..20 {
        assert!(
            one.links
                .send(NodeId(2), TrafficClass::Data, [body.clone()])
        );
    }
    one.stop().await;
    for _ in 0..20 {
        assert_eq!(two.message(TrafficClass::Data).await.1.len(), body.len());
    }
    two.lost(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_links_stay_stopped() {
    let cluster = Cluster::new(1);
    let [one, two] = pair(&cluster).await;
    one.links.stop().await;
    one.links.set_peers(vec![two.as_peer()]);
    assert!(one.links.status().is_empty());
    assert!(!one.links.send(NodeId(2), TrafficClass::Data, numbered(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_links_present_the_renewed_certificate() {
    let cluster = Cluster::new(1);
    let expired = cluster.keys_with_lifetime(2, wall_clock(), 2000);
    let any = "127.0.0.1:0".parse().expect("an address");
    let credentials = Arc::new(Credentials::new(&expired).expect("credentials"));
    let (sender, _events) = mpsc::unbounded_channel();
    let room = watch::channel(true).1;
    let events = Arc::new(Recorder {
        events: sender,
        room,
    });
    let links = Links::start(options(1), credentials.clone(), events);
    let mut one = Node::start_at(any, &keys(&cluster, 1), options(1)).await;
    one.links.set_peers(vec![(NodeId(2), Vec::new())]);
    links.set_peers(vec![(NodeId(1), vec!["127.0.0.1:1".to_owned()])]);
    // The expired certificate is refused, and the renewed one is accepted.
    let until = expired.valid_until().expect("readable").0;
    let over = async {
        // A certificate's validity is in whole seconds.
        while wall_clock().0 < until + 1000 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, over)
        .await
        .expect("time passes");
    links.set_peers(
        vec![one.as_peer()]
            .into_iter()
            .map(|(_, at)| (NodeId(1), at))
            .collect(),
    );
    let refusal = one.refused().await;
    assert!(
        matches!(&refusal, Refusal::Tls(text) if text.contains("expired")),
        "{refusal}"
    );
    credentials
        .replace(&cluster.renewed(&expired))
        .expect("replaces");
    let connected = async {
        while links.status()[0].connected.is_none() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, connected)
        .await
        .expect("connects");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_peer_stays_connected_but_is_reported_as_silent() {
    let (cluster, any) = (Cluster::new(1), "127.0.0.1:0".parse().expect("an address"));
    let options = LinkOptions {
        silence_limit: Duration::from_secs(1),
        ..options(1)
    };
    let mut nodes = [
        Node::start_at(any, &keys(&cluster, 1), options).await,
        Node::start(&cluster, 2).await,
    ];
    join(&mut nodes).await;
    for is_heard in [false, true, false] {
        let seen = async {
            let status = || nodes[0].links.status();
            let is_so = |it: &LinkStatus| it.connected.is_some() && it.is_responsive == is_heard;
            while !status().iter().any(is_so) {
                if is_heard {
                    nodes[1]
                        .links
                        .send(NodeId(1), TrafficClass::Control, numbered(0));
                }
                // tidy: allow sleep: the status is a snapshot, there is no event to wait for
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(DEADLINE, seen).await.expect("in time");
    }
    for node in nodes {
        node.stop().await;
    }
}
