//! Runs drills for leader leases. A drill is one planned fault: here, it cuts the leader off from
//! the other nodes. The leader answers reads until its lease ends, and the other nodes elect a new
//! leader as early as the rules allow.
//!
//! The clocks have the maximum drift: the leader's clock is slow, and all other clocks are fast. So
//! the lease ends as late as possible, and the next leader is elected as early as possible
//! (Ongaro's thesis, section 6.4.1). This module does not check the answers. The usual checkers are
//! active in every run, and they detect stale reads.

use super::World;
use crate::{check::Violation, clock::SECOND, history::Ending};

/// Number of drill rounds. Each round cuts off the current leader. In half of the rounds, one
/// follower is cut off first, and the other followers reboot.
const ROUNDS: u32 = 6;
/// The number of reads that the leader receives per election timeout.
const LOOKS: u64 = 50;

impl World {
    /// Runs the drills if leaders use leases. Clocks drift by `drift_ppm` parts per million.
    /// Afterwards all links work again.
    pub(crate) fn drill_leases(&mut self, drift_ppm: u64) -> Result<(), Violation> {
        if self.context.options.lease_drift_ppm.is_none() {
            return Ok(());
        }
        for round in 0..ROUNDS {
            let Some(leader) = self.leader() else { return Ok(()) };
            self.slow_down(leader, drift_ppm);
            self.run_until(self.context.now + self.elections(1))?;
            let others: Vec<u64> =
                self.healthy().into_iter().filter(|node| *node != leader).collect();
            if round % 2 == 0 {
                self.cut_off(leader, &others);
                // A firewall refuses the connections, so the leader seems to be dead.
                let member = self.node(leader).member;
                for node in others.iter().filter(|_| round > 0) {
                    self.context.hint(*node, member);
                }
            } else {
                self.cut_off_and_restart_others(leader, &others)?;
            }
            self.ask_while_others_write(leader)?;
            self.context.net.heal(crate::options::NetworkOptions::healthy());
            self.run_until(self.context.now + 2 * SECOND)?;
        }
        Ok(())
    }

    fn slow_down(&mut self, leader: u64, drift_ppm: u64) {
        let now = self.context.now;
        let drift = i64::try_from(drift_ppm).unwrap_or(i64::MAX);
        for node in &mut self.nodes {
            node.clock.drift(now, if node.id == leader { -drift } else { drift });
        }
    }

    fn cut_off(&mut self, leader: u64, from: &[u64]) {
        let links = from.iter().flat_map(|node| [(*node, leader), (leader, *node)]).collect();
        self.context.net.cut_links(links, u64::MAX);
    }

    /// Cuts the leader off from one node, and waits until that node wants to start an election.
    /// Then cuts the leader off from the remaining nodes, and restarts these nodes.
    fn cut_off_and_restart_others(&mut self, leader: u64, others: &[u64]) -> Result<(), Violation> {
        let Some((apart, rest)) = others.split_first() else { return Ok(()) };
        self.cut_off(leader, &[*apart]);
        self.run_until(self.context.now + self.elections(3))?;
        self.cut_off(leader, rest);
        for node in rest {
            self.nodes[*node as usize - 1].halt(&mut self.context);
        }
        Ok(())
    }

    /// Sends reads to the old leader while the next leader writes. Stops when the old leader no
    /// longer leads, or when so much time has passed that its lease has certainly ended.
    fn ask_while_others_write(&mut self, leader: u64) -> Result<(), Violation> {
        let patience = self.elections(1);
        let until = self.context.now + self.elections(2);
        let mut written = None;
        while self.context.now < until && self.node(leader).leads().is_some() {
            let open = written.and_then(|op| self.context.run.history.get(op));
            if open.is_none_or(|operation| operation.ending != Ending::Unknown)
                && let Some(next) = self.leader().filter(|next| *next != leader)
            {
                written = self.probe(&[next], patience).pop();
            }
            self.users.clients.look(&mut self.context, leader, patience);
            self.run_until(self.context.now + patience / LOOKS)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        engine::Engine, history::Action, options::Options, rng::Rng, world::clients::PROBE,
    };

    #[test]
    fn the_old_leader_reads_the_keys_that_the_next_leader_writes() {
        let mut options = Options::steady(3);
        options.rely_on(100_000);
        let mut world = World::new(Rng::new(1), options, Engine::Raft, false).unwrap();
        world.begin();
        world.run_until(2 * SECOND).unwrap();
        world.must_write(&[1, 2, 3], SECOND, 4, "before the drill").unwrap();
        world.drill_leases(100_000).unwrap();
        let operations = world.context.run.history.operations().iter();
        let mut looks = operations.filter(|operation| {
            operation.client == PROBE && matches!(operation.action, Action::Read { .. })
        });
        assert!(looks.any(|look| look.answer().is_some_and(|answer| !answer.seen.is_empty())));
    }
}
