//! A proxy in a small container survives thousands of clients, and keeps serving an established one.

use kv_testkit::cgroup::Group;
use kv_testkit::crowd::{Behavior, VALUE};
use kv_testkit::until;
use rustix::process::Signal;

use crate::support::{Proxy, Server, key_of};

/// If `hangs` is true, the crowd's shard stops responding. Returns how many clients stayed connected to each size of proxy.
fn survives(behavior: Behavior, hangs: bool) -> Option<[usize; 2]> {
    let connected = [64, 256].map(|megabytes| {
        let group = Group::with_memory(megabytes << 20)?;
        group.count_socket_queues();
        let cluster = Server::cluster(2);
        let proxy = Proxy::start(&cluster[0], "maxWait: 1m");
        group.take(proxy.process.id());
        until("the budget follows the limit", || proxy.metric("memory_budget_bytes", &[]) < Some(1e9));
        let (mut established, [crowded, quiet]) = (proxy.client(), [0, 1].map(|shard| key_of(shard, 2)));
        established
            .expect(&format!("SETRANGE {crowded} {} x\nSET {quiet} v", VALUE - 1), &format!("{VALUE}, OK"));
        let mut hung = Some(&cluster[0]).filter(|_| hangs);
        let connected = behavior.run(proxy.port, &crowded, || {
            established.expect(&format!("STRLEN {quiet}"), "1");
            hung.take().inspect(|server| server.process.signal(Signal::STOP));
        });
        cluster[0].process.signal(Signal::CONT);
        until("a new client is served", || proxy.client().query(&format!("STRLEN {quiet}")) == "1");
        println!("{megabytes} MB: {connected} clients stayed connected");
        Some(connected)
    });
    Some([connected[0]?, connected[1]?])
}

#[test]
fn idle_clients_are_admitted_as_far_as_they_fit() {
    let Some([small, large]) = survives(Behavior::Idle, false) else { return };
    assert!((5000..6000).contains(&small) && large == 10_000, "{small} and {large} clients");
}

#[test]
fn subscribers_that_each_need_a_connection_to_every_master() {
    survives(Behavior::Subscribing, false);
}

#[test]
fn clients_that_write_and_read() {
    survives(Behavior::Active, false);
}

#[test]
fn clients_that_send_slowly() {
    survives(Behavior::Slow, false);
}

#[test]
fn clients_that_do_not_read() {
    survives(Behavior::Stalled, false);
}

#[test]
fn clients_that_pipeline_to_a_hung_shard() {
    survives(Behavior::Pipelining, true);
}
