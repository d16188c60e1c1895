//! Tests for socket I/O on `io-threads`. Set KV_TEST_IO_THREADS to run the other tests with I/O threads too.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;

use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, until};

const MB: usize = 1024 * 1024;

fn threaded(args: &[&str]) -> Process {
    Process::node(&[&["--io-threads", "3"], args].concat())
}

fn stream(node: &Process) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    stream.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    stream
}

#[test]
fn each_client_gets_its_replies_in_order() {
    const REQUESTS: usize = 20_000;
    let node = threaded(&[]);
    std::thread::scope(|scope| {
        for client in 0..8 {
            let mut writer = stream(&node);
            let mut reader = writer.try_clone().unwrap();
            scope.spawn(move || {
                let requests: String =
                    (0..REQUESTS).map(|number| format!("ECHO {client}-{number}\r\n")).collect();
                writer.write_all(requests.as_bytes()).unwrap();
                writer.write_all(b"QUIT\r\n").unwrap();
            });
            scope.spawn(move || {
                let expected: String = (0..REQUESTS)
                    .map(|number| format!("{client}-{number}"))
                    .map(|text| format!("${}\r\n{text}\r\n", text.len()))
                    .chain(["+OK\r\n".to_owned()])
                    .collect();
                let mut replies = String::new();
                reader.read_to_string(&mut replies).unwrap();
                assert!(replies == expected, "client {client}");
            });
        }
    });
}

#[test]
fn large_values_pass_in_both_directions() {
    let node = threaded(&[]);
    let value: String = (0..30 * MB).map(|at| char::from(b'a' + (at % 23) as u8)).collect();
    let mut connection = node.connect();
    let () = connection.run(&["SET", "k", &value]).unwrap();
    assert!(connection.run::<String>(&["GET", "k"]).unwrap() == value);
    // A client that stops reading mid-reply does not block others, and gets the rest later.
    let mut slow = stream(&node);
    slow.write_all(b"GET k\r\n").unwrap();
    let mut head = vec![0; 1000];
    slow.read_exact(&mut head).unwrap();
    assert!(connection.run::<String>(&["GET", "k"]).unwrap() == value);
    let mut rest = vec![0; "$31457280\r\n".len() + value.len() + 2 - head.len()];
    slow.read_exact(&mut rest).unwrap();
    assert!(rest.ends_with(&[&value.as_bytes()[value.len() - 100..], b"\r\n"].concat()));
}

#[test]
fn a_replica_is_fed_by_the_data_thread() {
    let master = threaded(&[]);
    let () = master.run(&["SET", "before", "1"]).unwrap();
    let replica = threaded(&["--replicaof", &format!("127.0.0.1 {}", master.port)]);
    until("it has the snapshot", || {
        replica.run::<String>(&["GET", "before"]).is_ok_and(|value| value == "1")
    });
    for number in 0..1000 {
        let () = master.run(&["SET", "after", &number.to_string()]).unwrap();
    }
    until("it has the stream", || replica.run::<String>(&["GET", "after"]).is_ok_and(|value| value == "999"));
    assert_eq!(master.info("connected_slaves"), "1");
}

#[test]
fn subscribers_get_all_messages_though_they_say_nothing() {
    let node = threaded(&[]);
    let mut subscribers: Vec<_> = (0..5).map(|_| Wire::connect(&node)).collect();
    subscribers.iter_mut().for_each(|one| assert!(one.run("SUBSCRIBE news").contains("subscribe")));
    let mut publisher = Wire::connect(&node);
    let text = "x".repeat(1000);
    for number in 0..2000 {
        assert_eq!(publisher.run(&format!("PUBLISH news {number}{text}")), ":5");
    }
    for subscriber in &mut subscribers {
        (0..2000).for_each(|number| {
            assert_eq!(subscriber.read(), format!("*[\"message\" \"news\" \"{number}{text}\"]"));
        });
    }
}

/// How many times each thread of a process has been scheduled, keyed by thread name and id.
fn runs(pid: &str) -> BTreeMap<String, u64> {
    let threads =
        std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().map(|thread| thread.unwrap().path());
    let runs = |folder: std::path::PathBuf| {
        let read = |file| std::fs::read_to_string(folder.join(file)).unwrap();
        let count = read("schedstat").split_whitespace().last().unwrap().parse().unwrap();
        (format!("{} {}", read("comm").trim(), folder.display()), count)
    };
    threads.map(runs).collect()
}

#[test]
fn threads_sleep_while_there_is_nothing_to_do() {
    let node = threaded(&[]);
    let pid = node.info("process_id");
    let _idle: Vec<_> = (0..10).map(|_| node.connect()).collect();
    let before = runs(&pid);
    let data = before.keys().find(|name| name.starts_with("kv-node")).unwrap();
    // The data thread wakes up ten times per second.
    until("some time has passed", || runs(&pid)[data] > before[data] + 20);
    let after = runs(&pid);
    let io: Vec<_> = before.keys().filter(|name| name.starts_with("kv-io-")).collect();
    assert_eq!(io.len(), 2, "{before:?}");
    // The I/O threads may still have had work at the time of the first sample.
    io.iter().for_each(|name| assert!(after[*name] <= before[*name] + 5, "{name}: {before:?} {after:?}"));
}

#[test]
fn clients_move_between_threads_when_their_number_changes() {
    let node = Process::node(&["--io-threads", "1"]);
    let (mut admin, mut writer, mut waiter) =
        (Wire::connect(&node), Wire::connect(&node), Wire::connect(&node));
    waiter.send(&["BLPOP", "list", "0"]);
    for (count, threads) in (1..).zip([3, 2, 1, 4, 1, 2]) {
        writer.send_bytes(b"*2\r\n$4\r\nINCR\r\n");
        assert_eq!(admin.run(&format!("CONFIG SET io-threads {threads}")), "+OK");
        writer.send_bytes(b"$1\r\nn\r\n");
        assert_eq!(writer.read(), format!(":{count}"));
        until("the threads serve the clients if there are any", || {
            assert_eq!(admin.run("CONFIG RESETSTAT"), "+OK");
            assert_eq!(writer.run("PING"), "+PONG");
            admin.run("INFO stats").contains("io_threaded_reads_processed:0") == (threads == 1)
        });
        assert_eq!(admin.run("INFO cpu").matches("used_active_time_io_thread_").count(), threads - 1);
    }
    assert_eq!(admin.run("RPUSH list a"), ":1");
    assert_eq!(waiter.read(), "*[\"list\" \"a\"]");
}
