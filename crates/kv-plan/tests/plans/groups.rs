//! Key group commands for planner test cases.
//!
//! | line | meaning |
//! |---|---|
//! | `groups want rq:,bull:` | sets the prefixes in the spec; `none` clears them |
//! | `groups keys a-1-0 5` | this master has 5 conflicting keys, counted as of offset 100 |
//! | `groups old a-0-1`, `groups new a-0-1` | the node's release lacks or supports key groups |
//! | `groups slow a-0-1`, `groups done a-0-1` | the node is still moving keys to their new slots, or has finished |
//! | `groups migrate yes` | the nodes support key migration |
//! | `groups leftovers a-0-0`, `groups leftovers none` | the master that still has copies of migrated keys |
//! | `groups old-proxy p`, `groups old-proxy none` | the proxy that runs release 0.2.0 |
//! | `groups tags match` | the groups in the spec also match hash tags |
//! | `groups round 3` | the nodes execute the plan's orders 3 times |
//!
//! After any of these lines, the output includes the key group plan.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use kv_plan::spec::PlannerSpec;
use kv_plan::{GroupsAnswers, Observed, Step, plan_with_key_groups};
use kv_protocol::control::NodeReport;
use kv_types::id::NodeId;
use kv_types::key_groups::protocol::{Count, Order, Report, Stage, State};
use kv_types::key_groups::{KeyGroup, KeyGroups};

use crate::scene::Scene;

#[derive(Clone, Default)]
pub struct Groups {
    states: BTreeMap<NodeId, State>,
    answers: GroupsAnswers,
    keys: BTreeMap<String, u64>,
    old: BTreeSet<String>,
    slow: BTreeSet<String>,
    migrates: bool,
    old_proxies: Vec<String>,
    leftovers: String,
    pub is_shown: bool,
}

fn want(spec: &mut PlannerSpec, prefixes: &str) {
    let list = prefixes.split(',').filter(|it| *it != "none").map(|prefix| KeyGroup::new(prefix, None));
    let groups = KeyGroups::try_from(list.collect::<Vec<_>>()).expect("groups");
    spec.key_groups = groups;
}

fn reports(observed: &Observed) -> impl Iterator<Item = &NodeReport> {
    observed.shards.iter().flat_map(|shard| &shard.nodes).filter_map(|node| node.report.as_ref())
}

fn prefixes(groups: &KeyGroups) -> String {
    let next =
        groups.migrating_to().map(|next| format!(" migrating to {}", prefixes(next))).unwrap_or_default();
    format!("[{}]{next}", groups.iter().map(|group| group.prefix.as_str()).collect::<Vec<_>>().join(" "))
}

fn state(state: &State) -> String {
    let stage = match &state.stage {
        Stage::Checking(next) => format!("checking {}", prefixes(next)),
        Stage::Closing(other) => format!("closing, others may have {}", prefixes(other)),
        _ => "open".to_owned(),
    };
    format!("version {} {} {stage}", state.version, prefixes(&state.groups))
}

impl Groups {
    pub fn set(&mut self, words: &[&str], spec: &mut PlannerSpec, observed: &Observed) {
        self.is_shown = true;
        let name = words[1].to_owned();
        match words[0] {
            "want" => want(spec, &name),
            "keys" => _ = self.keys.insert(name, words[2].parse().expect("a number")),
            "old" => _ = self.old.insert(name),
            "new" => (_, self.answers) = (self.old.remove(&name), GroupsAnswers::new()),
            "slow" => _ = self.slow.insert(name),
            "done" => _ = self.slow.remove(&name),
            "migrate" => self.migrates = name == "yes",
            "old-proxy" => self.old_proxies = Vec::from_iter((name != "none").then_some(name)),
            "tags" => spec.key_groups = spec.key_groups.with_tag_matching(),
            "leftovers" => self.leftovers = name,
            "round" => {
                for _ in 0..name.parse().expect("a number") {
                    for (id, order) in plan_with_key_groups(
                        spec,
                        observed,
                        &self.answers,
                        &Default::default(),
                        &self.old_proxies,
                    )
                    .1
                    .orders
                    {
                        let answer = self.obey(observed, id, order);
                        self.answers.insert(id, answer);
                    }
                }
            }
            other => panic!("no such line: groups {other}"),
        }
    }

    fn obey(&mut self, observed: &Observed, id: NodeId, order: Order) -> Option<Report> {
        let node =
            reports(observed).find(|report| report.id == id).filter(|it| !self.old.contains(&it.name))?;
        let state = self.states.entry(id).or_default();
        if let Some(next) = order.state.filter(|next| state.gives_way_to(next, node.config.is_some())) {
            *state = next;
        }
        let mut report = Report::new(id, state.clone());
        report.migrates_keys = self.migrates;
        report.regrouping = self.slow.contains(&node.name);
        report.count = order.count.zip(node.config.as_ref()).map(|(groups, config)| {
            let prefix = groups.iter().chain(state.groups.iter()).next().map(|group| group.prefix.clone());
            let mut count = Count::new(groups, state.version, config.epoch);
            count.keys.extend(prefix.zip(self.keys.get(&node.name).copied().filter(|keys| *keys > 0)));
            if count.groups.migrating_to().or(state.groups.migrating_to()).is_some() {
                count.keys.clear();
            }
            (count.offset, count.has_leftovers) = (100, self.leftovers == node.name);
            count
        });
        Some(report)
    }

    pub fn show(&self, spec: &PlannerSpec, observed: &Observed) -> String {
        let (plan, groups) =
            plan_with_key_groups(spec, observed, &self.answers, &Default::default(), &self.old_proxies);
        let mut text = format!("groups: {}\n", groups.state.as_ref().map_or("unknown".to_owned(), state));
        if let Some(delay) = &groups.delay {
            writeln!(text, "  {}: {delay}", delay.code()).expect("a text");
        }
        let mut orders = BTreeMap::<String, Vec<&str>>::new();
        for (node, order) in reports(observed).filter_map(|node| Some((node, groups.orders.get(&node.id)?))) {
            let take = order.state.iter().map(|next| format!("take {}", state(next)));
            let all: Vec<_> =
                take.chain(order.count.iter().map(|of| format!("count {}", prefixes(of)))).collect();
            let what = if all.is_empty() { "report".to_owned() } else { all.join(", ") };
            orders.entry(what).or_default().push(&node.name);
        }
        for (what, names) in orders {
            writeln!(text, "  {}: {what}", names.join(" ")).expect("a text");
        }
        for shard in &plan.shards {
            let (verb, reason) = match &shard.step {
                Step::Nothing => continue,
                Step::Wait(reason) => ("wait", reason),
                Step::Do(_, reason) => ("do", reason),
            };
            let (code, words) = groups.word(reason);
            writeln!(text, "shard {}: {verb} {code}: {words}", shard.index).expect("a text");
        }
        text
    }
}

/// Two operators with different specs and stale views send orders that are delayed, duplicated or lost, while
/// nodes become unresponsive.
#[test]
fn nodes_that_serve_all_keys_have_the_same_groups_whatever_two_operators_do() {
    let shard = |index| {
        format!("shard {index} workload=2\nconfig 1: 0 1<0\nnode 0 state=master\nnode 1 state=replica\n")
    };
    let mut scene = Scene::default();
    scene.run(&format!("spec shards=2 replicas=1\n{}{}", shard(0), shard(1)));
    let mut changes = 0;
    for seed in 0..40 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut nodes, mut sent) = (Groups::default(), Vec::new());
        let mut operators =
            [(); 2].map(|()| (scene.spec.clone(), scene.observed.clone(), GroupsAnswers::new()));
        let mut served = KeyGroups::default();
        for _ in 0..400 {
            let who = random.usize(..2);
            let (spec, observed, answers) = &mut operators[who];
            match random.u8(..100) {
                0..3 => want(spec, random.choice(["none", "a", "b"]).expect("one")),
                3..5 => observed.shards[random.usize(..2)].nodes[random.usize(..2)].silent_ms = 1500,
                5..10 => observed.clone_from(&scene.observed),
                10 => answers.clear(),
                11..35 => sent.extend(
                    plan_with_key_groups(spec, observed, answers, &Default::default(), &[])
                        .1
                        .orders
                        .into_iter()
                        .map(|it| (who, it)),
                ),
                _ if sent.is_empty() => {}
                _ => {
                    let (from, (id, order)) = sent.swap_remove(random.usize(..sent.len()));
                    operators[from].2.insert(id, nodes.obey(&scene.observed, id, order));
                }
            }
            let all =
                reports(&scene.observed).map(|node| nodes.states.get(&node.id).cloned().unwrap_or_default());
            let open: Vec<_> =
                all.filter(|state| state.stage == Stage::Open).map(|state| state.groups).collect();
            assert!(open.iter().all(|groups| *groups == open[0]), "seed {seed}: {:#?}", nodes.states);
            if let Some(groups) = open.into_iter().find(|groups| *groups != served) {
                (served, changes) = (groups, changes + 1);
            }
        }
        let mut spec = scene.spec.clone();
        want(&mut spec, "c");
        nodes.set(&["round", "20"], &mut spec, &scene.observed);
        let end = (&spec.key_groups, &Stage::Open);
        assert!(nodes.states.values().all(|state| (&state.groups, &state.stage) == end), "seed {seed}");
    }
    assert!(changes > 10, "only {changes} changes were tried");
}
