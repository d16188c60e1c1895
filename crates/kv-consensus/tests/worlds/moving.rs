//! Simulates the connections between source and target masters during slot migration.

use crate::moves::Stage;
use crate::network::Channel;
use crate::world::World;

impl World {
    pub fn move_slots(&mut self) {
        for i in 0..self.nodes.len() {
            if !self.nodes[i].acts(self.now) {
                continue;
            }
            let most = self.rng.usize(0..8);
            self.nodes[i].tend_moves(self.now, most);
            let Some(import) = &self.nodes[i].moves.import else { continue };
            let (stage, source, number) = (import.stage, import.source, import.number);
            let source = self.index(source).filter(|j| *j != i);
            match stage {
                Stage::Connecting => self.request_export(i, source),
                Stage::Streaming => self.transport(i, source, number),
                Stage::Clearing | Stage::Over => {}
            }
        }
        self.close_exports();
    }

    /// Asks the source master to export slots.
    fn request_export(&mut self, i: usize, source: Option<usize>) {
        let now = self.now;
        let Some(j) = source.filter(|j| self.handshake(i, *j, Channel::Migration)) else {
            if self.one_in(10) {
                self.nodes[i].fail_import("the source does not answer", now);
            }
            return;
        };
        let Some((feeds, to, slots)) = self.nodes[i].wants() else { return };
        if !self.nodes[j].begin_export(feeds, to, &slots) {
            self.nodes[i].fail_import("the source refuses", now);
        } else if let Some(import) = &mut self.nodes[i].moves.import {
            import.stage = Stage::Streaming;
        }
    }

    /// Delivers some of the source's pending messages. Messages already in transit arrive even if the source
    /// is gone.
    fn transport(&mut self, i: usize, source: Option<usize>, number: u64) {
        let feeds = (self.nodes[i].id, number);
        let feeding = |world: &Self, j: &usize| {
            world.nodes[*j].moves.export.as_ref().is_some_and(|export| export.feeds == feeds)
        };
        let source = source.filter(|j| feeding(self, j));
        let (now, most) = (self.now, self.rng.usize(0..8));
        match source {
            Some(j) if self.round_trip(i, j, Channel::Migration) => {
                let [target, source] = self.nodes.get_disjoint_mut([i, j]).expect("two nodes");
                let (Some(import), Some(export)) = (&mut target.moves.import, &mut source.moves.export)
                else {
                    return;
                };
                let most = most.min(export.pending.len());
                import.arriving.extend(export.pending.drain(..most));
            }
            // The connection times out.
            Some(_) if self.one_in(60) => self.nodes[i].fail_import("the source is silent", now),
            Some(_) => {}
            None => {
                let import = self.nodes[i].moves.import.as_ref();
                if import.is_some_and(|import| import.arriving.is_empty()) {
                    self.nodes[i].fail_import("the connection was closed", now);
                }
            }
        }
    }

    /// Eventually closes exports whose target is no longer reading.
    fn close_exports(&mut self) {
        for j in 0..self.nodes.len() {
            let Some(export) = &self.nodes[j].moves.export else { continue };
            let (id, number) = export.feeds;
            let takes = self.index(id).is_some_and(|i| {
                let import = self.nodes[i].moves.import.as_ref();
                import.is_some_and(|import| import.number == number && import.stage == Stage::Streaming)
            });
            if !takes && self.one_in(5) {
                self.nodes[j].moves.export = None;
            }
        }
    }
}
