//! Tests for leader election with a slow or unreachable API server, using simulated time.

use std::convert::Infallible;
use std::future::pending;

use futures::FutureExt;
use kube::client::Body;
use kv_engine::provider::tenure::LASTS;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::lease::{Elector, Held};
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// Returns a client for a fake API server with one Lease. `delays` maps a request number to the delay before
/// the request takes effect and the further delay before the response.
fn client(delays: impl Fn(usize) -> (Duration, Duration) + Send + 'static) -> Client {
    let stored = Arc::new(Mutex::new(json!({ "metadata": { "name": "l", "resourceVersion": "0" } })));
    let mut count = 0;
    let serve = move |request: http::Request<Body>| {
        count += 1;
        let (stored, (before, after)) = (Arc::clone(&stored), delays(count));
        async move {
            let is_write = request.method() == Method::PUT;
            let body = request.into_body().collect_bytes().await.unwrap();
            let mut sent: Value = serde_json::from_slice(&body).unwrap_or_default();
            sleep(before).await;
            let present = lock(&stored).clone();
            let (code, answer) = if !is_write {
                (200, present)
            } else if sent["metadata"]["resourceVersion"] == present["metadata"]["resourceVersion"] {
                sent["metadata"]["resourceVersion"] = json!(count.to_string());
                lock(&stored).clone_from(&sent);
                (200, sent)
            } else {
                refusal(409, "changed")
            };
            sleep(after).await;
            let body = Body::from(answer.to_string().into_bytes());
            Ok::<_, Infallible>(http::Response::builder().status(code).body(body).unwrap())
        }
    };
    Client::new(tower::service_fn(serve), "market")
}

fn elector(client: &Client, identity: &str) -> Elector {
    Elector::new(Api::default_namespaced(client.clone()), "l".into(), identity.into())
}

#[tokio::test(start_paused = true)]
async fn the_lease_outlasts_lost_requests_lost_answers_and_a_slow_server() {
    let (none, slow) = (Duration::ZERO, Duration::from_millis(1500));
    for (fault, before, after, every) in
        [("lost requests", HOUR, none, 3), ("lost answers", none, HOUR, 5), ("3 s a request", slow, slow, 1)]
    {
        let client =
            client(move |count| if count > 2 && count % every == 0 { (before, after) } else { (none, none) });
        let held = elector(&client, "one").acquire().await;
        let lost = timeout(60 * SECOND, held.hold()).await;
        assert!(lost.is_err(), "{fault}: {lost:?}");
    }
}

/// Reports when an operator stops being the leader, along with the time since its last renewal.
struct Acting(Held, mpsc::UnboundedSender<Option<Duration>>);

impl Drop for Acting {
    fn drop(&mut self) {
        let _ = self.1.send(Some(self.0.tenure.times().renewed.elapsed()));
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_stall_the_operator_stops_within_its_tenure_and_afterwards_one_acts_again() {
    let until = Arc::new(Mutex::new(Instant::now()));
    let stalled = Arc::clone(&until);
    let client = client(move |_| (lock(&stalled).saturating_duration_since(Instant::now()), Duration::ZERO));
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let run = |identity| {
        elector(&client, identity).run(pending().shared(), |held| {
            let sender = sender.clone();
            async move {
                sender.send(None).unwrap();
                let _acting = Acting(held, sender);
                pending::<()>().await;
            }
        })
    };
    let stalls = async {
        assert_eq!(receiver.recv().await, Some(None));
        for seconds in [12, 12, 300, 12] {
            sleep(30 * SECOND).await;
            assert!(receiver.is_empty(), "one operator acts, and goes on");
            let end = Instant::now() + seconds * SECOND;
            *lock(&until) = end;
            sleep_until(end - SECOND).await;
            let age = receiver.try_recv().unwrap().unwrap();
            assert!(age <= LASTS + SECOND / 100, "it stops when its tenure ends, not after {age:?}");
            assert!(receiver.is_empty(), "nobody acts without the Lease");
            assert_eq!(timeout(15 * SECOND, receiver.recv()).await, Ok(Some(None)));
        }
    };
    tokio::select! {
        () = run("one") => panic!("it has ended"),
        () = run("two") => panic!("it has ended"),
        () = stalls => {}
    }
}
