use kv_api::annotations::partial_restore::{Action, Phase, Request, Status, Subject};
use kv_archive::{Counts, PartialActivity, PartialMethod, PartialPreview, PartialStep, PartialTime};
use kv_types::slot::{SlotSet, even_share};
use serde_json::json;

use super::progress::{Facts, Progress, ShardState, Worker};

fn confirmed(subject: Subject) -> Progress {
    let (uid, id) = ("u".to_owned(), "1".to_owned());
    let request =
        Request { uid, id, subject, time: PartialTime::Latest, action: Action::Confirm, confirmed_ms: None };
    Progress { request, status: Status::default() }
}

fn working(activity: PartialActivity) -> Worker {
    Worker::Working(activity, None)
}

impl Progress {
    fn advance(&mut self, shard: &ShardState, worker: Worker) -> Phase {
        self.status = self.next(&Facts { shard: shard.clone(), worker, ..Facts::default() });
        self.status.phase
    }

    fn start(mut self, shard: &ShardState) -> Self {
        assert_eq!(self.advance(shard, Worker::Unknown), Phase::Pending);
        let previewed = working(PartialActivity::Previewed(PartialPreview::default()));
        assert_eq!(self.advance(shard, previewed), Phase::Previewed);
        assert_eq!(self.restored_shard(), None);
        assert_eq!(self.advance(shard, Worker::Unknown), Phase::Restoring);
        self
    }
}

fn lost(slots: SlotSet) -> ShardState {
    ShardState::Lost { slots: Some(slots), capacity: 0 }
}

fn serving(keys: u64) -> ShardState {
    ShardState::Serving { slots: SlotSet::all(), keys }
}

fn keys() -> Subject {
    Subject::Keys { pattern: "*".to_owned(), shard: None, replace: true }
}

#[test]
fn a_shard_counts_as_restored_only_if_it_serves_the_loaded_data() {
    let mut progress = confirmed(Subject::Shard(0)).start(&lost(SlotSet::all()));
    assert_eq!(progress.restored_shard(), Some(0));
    assert_eq!(progress.clone().advance(&serving(5), Worker::Unknown), Phase::Failed, "its volume is back");
    assert_eq!(progress.clone().advance(&lost(even_share(0, 2)), Worker::Unknown), Phase::Failed);
    for (is_loaded, phase) in [(false, Phase::Restoring), (true, Phase::Loaded)] {
        let loading = ShardState::Loading { slots: SlotSet::all(), capacity: 0, is_loaded };
        assert_eq!(progress.advance(&loading, working(PartialActivity::Offered)), phase);
    }
    assert_eq!(progress.advance(&serving(5), Worker::Unknown), Phase::Finished);
}

#[test]
fn a_serving_shard_is_restored_only_if_empty_and_from_before_its_loss() {
    let mut progress = confirmed(Subject::Shard(0));
    assert_eq!(progress.clone().advance(&serving(1), Worker::Unknown), Phase::Failed);
    progress.advance(&serving(0), Worker::Unknown);
    let order = progress.order(String::new()).unwrap();
    assert_eq!((order.time, order.scope.method), (PartialTime::BeforeLoss(0), PartialMethod::Insert));
}

#[test]
fn a_restore_is_cancelled_only_once_kv_backup_cannot_be_writing() {
    let (shard, why) = (ShardState::Missing, String::new);
    let mut progress = confirmed(keys()).start(&shard);
    progress.request.action = Action::Cancel;
    assert_eq!(progress.step(), PartialStep::Stop);
    for worker in [Worker::Unknown, Worker::Unreachable(why()), working(PartialActivity::default())] {
        assert_eq!(progress.advance(&shard, worker), Phase::Restoring);
    }
    assert_eq!(progress.clone().advance(&shard, Worker::Absent(why())), Phase::Cancelled);
    let stopped = working(PartialActivity::Stopped(Some(Counts { restored: 3, ..Counts::default() })));
    assert!(!progress.is_settled(&stopped));
    assert_eq!(progress.advance(&shard, stopped.clone()), Phase::Cancelled);
    assert!(progress.status.message.contains("3 restored") && progress.is_settled(&stopped));
}

#[test]
fn an_older_kv_backup_fails_the_restore() {
    let mut progress = confirmed(keys());
    progress.advance(&ShardState::Missing, Worker::Unknown);
    assert_eq!(progress.advance(&ShardState::Missing, Worker::Outdated), Phase::Failed);
    assert!(progress.status.message.contains("update spec.image") && progress.is_settled(&Worker::Outdated));
}

#[test]
fn only_the_primary_site_can_be_restored() {
    let refusal = |mode: &str, primary: &str, is_for_keys| {
        let sites = json!({"self": "a", "mode": mode, "primary": primary, "peers": []});
        let requested = json!({"uid": "u", "backup": {"store": {"url": "file:///backups"}}, "sites": sites});
        super::refusal("u", &serde_json::from_value(requested).unwrap(), is_for_keys)
    };
    assert_eq!(refusal("Standby", "a", false), None);
    assert!(refusal("Standby", "b", true).unwrap().contains("standby"));
    assert_eq!(refusal("ActiveActive", "a", true), None);
    assert!(refusal("ActiveActive", "b", true).unwrap().contains("primary site"));
    assert!(refusal("ActiveActive", "a", false).unwrap().contains("start empty"));
}
