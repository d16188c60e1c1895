//! A job queue in a list, whose primary site changes without waiting for the old primary's writes.

use std::collections::BTreeSet;

use crate::world::{Outcome, World};

pub const CONSUMED: &str = "a job that the primary has consumed is back";
const UNREPORTED: &str = "a discarded write is not listed as a conflict";
const REPLACED: &str = "the primary's list is replaced";

const KEY: &str = "{06S}jobs";

#[derive(Debug, Default)]
pub struct Queue {
    jobs: u32,
    /// The new primary. Site 0 continues to write until it learns of the change.
    successor: Option<usize>,
    /// The jobs that the successor has consumed, and its list after its last write.
    consumed: BTreeSet<String>,
    expected: Option<Vec<String>>,
    /// The successor's context after its first write.
    first_write: Option<kv_crdt::Context>,
}

fn read(world: &mut World, site: usize) -> Vec<String> {
    world.sites[site].run(&format!("lrange {KEY} 0 -1")).expect("a list")
}

impl Queue {
    fn is_known(&self, world: &World) -> bool {
        self.first_write.as_ref().is_some_and(|context| world.sites[0].context().covers_all(context))
    }

    pub fn act(&mut self, world: &mut World, site: usize) {
        let is_first_list = self.jobs > 0 && read(world, site).first().is_some_and(|job| job == "1");
        match (world.random.u8(..10), self.successor) {
            (0..3, None) if site != 0 && is_first_list => {
                world.count("new primary");
                self.successor = Some(site);
                world.sites[site].site.primary = None;
            }
            // The old primary stops writing at the latest when it has seen a write of its successor.
            (draw, Some(_)) if site == 0 && (draw == 0 || self.is_known(world)) => {
                world.sites[0].site.primary = Some("successor".into());
            }
            _ if world.sites[site].site.primary.is_some() => {}
            (0..7, Some(successor)) if site == successor => {
                self.consumed.extend(world.command(site, &format!("lpop {KEY}")));
                self.expected = Some(read(world, site));
            }
            _ => {
                self.jobs += 1;
                world.command(site, &format!("rpush {KEY} {}", self.jobs));
                if site != 0 {
                    self.expected = Some(read(world, site));
                }
            }
        }
        if self.expected.is_some() && self.first_write.is_none() {
            self.first_write = Some(world.sites[site].context());
        }
    }

    pub fn check(&mut self, world: &mut World, is_healed: bool) -> Outcome {
        let Some((successor, expected)) = self.successor.zip(self.expected.as_ref()) else { return Ok(()) };
        for site in (0..world.sites.len()).filter(|site| is_healed || *site == successor) {
            let jobs = read(world, site);
            world.check(jobs.iter().all(|job| !self.consumed.contains(job)), CONSUMED, &(&jobs, &*self))?;
            world.check(jobs == *expected, REPLACED, &(&jobs, &*self))?;
        }
        let is_discarded = self.consumed.len() + expected.len() < self.jobs as usize;
        let is_reported = world.sites.iter().any(|master| master.conflicts() > 0) || world.has_failed_over;
        world.check(!is_healed || !is_discarded || is_reported, UNREPORTED, self)
    }
}
