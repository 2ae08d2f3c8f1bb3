//! Decides which storage nodes should keep which PG. A pure function of the nodes and the current
//! replicas.
//!
//! Each node gets exactly its share of replicas by capacity. No zone gets two replicas of a PG while
//! there are enough zones. No more replicas move than the shares require: surplus replicas move to
//! nodes that lack some, if necessary by way of a third node.

use std::collections::{BTreeMap, VecDeque};

/// A storage node, as placement sees it.
#[derive(Debug, Clone)]
pub(super) struct Site {
    pub name: String,
    pub zone: String,
    pub capacity: u64,
}

/// The replicas of each PG, as indexes into `sites`. `today` lists the current ones, without nodes
/// that are not in `sites`.
pub(super) fn place(sites: &[Site], today: &[Vec<usize>], copies: usize) -> Vec<Vec<usize>> {
    let copies = copies.min(sites.len());
    if copies == 0 {
        return vec![Vec::new(); today.len()];
    }
    let mut table = Table::new(sites, today, copies);
    // Each round fills a missing replica. The limit covers rounds that only move surplus replicas.
    for _ in 0..=4 * today.len() * copies {
        let Some(steps) = table.way() else { break };
        if !table.go(&steps) {
            break;
        }
    }
    table.spare(today);
    table.finish(today)
}

/// Moves a replica of a PG between two nodes. `None` stands for replicas that no node has yet.
struct Step {
    pg: usize,
    from: Option<usize>,
    to: usize,
}

struct Table<'a> {
    sites: &'a [Site],
    /// The zone of each site.
    zones: Vec<usize>,
    /// Maximum number of replicas of a PG in one zone.
    per_zone: usize,
    shares: Vec<usize>,
    counts: Vec<usize>,
    rows: Vec<Vec<Option<usize>>>,
}

impl<'a> Table<'a> {
    fn new(sites: &'a [Site], today: &[Vec<usize>], copies: usize) -> Self {
        let mut names: BTreeMap<&str, usize> = BTreeMap::new();
        for site in sites {
            let next = names.len();
            names.entry(&site.zone).or_insert(next);
        }
        let zones: Vec<usize> = sites.iter().map(|site| names[site.zone.as_str()]).collect();
        let members = |zone: usize| zones.iter().filter(|z| **z == zone).count();
        let room = |per_zone: usize| -> usize {
            (0..names.len()).map(|zone| members(zone).min(per_zone)).sum()
        };
        let per_zone = (1..=copies).find(|n| room(*n) >= copies).unwrap_or(copies);
        let mut counts = vec![0; sites.len()];
        for site in today.iter().flatten() {
            counts[*site] += 1;
        }
        let shares = shares(sites, &zones, names.len(), per_zone, today.len(), copies, &counts);
        let mut table = Self { sites, zones, per_zone, shares, counts, rows: Vec::new() };
        for row in today {
            let mut row = row.clone();
            table.thin(&mut row, copies);
            let row = row.into_iter().map(Some).chain(std::iter::repeat(None)).take(copies);
            table.rows.push(row.collect());
        }
        table
    }

    /// Removes surplus replicas of a PG, in a zone or in total. Starts with the nodes that have the
    /// largest surplus.
    fn thin(&mut self, row: &mut Vec<usize>, copies: usize) {
        loop {
            let crowded = |site: &usize| {
                let zone = self.zones[*site];
                row.iter().filter(|other| self.zones[**other] == zone).count() > self.per_zone
            };
            let surplus = |site: &usize| self.counts[*site] as i64 - self.shares[*site] as i64;
            let any = row.len() > copies;
            let worst = (0..row.len())
                .filter(|&at| any || crowded(&row[at]))
                .max_by_key(|&at| (crowded(&row[at]), surplus(&row[at]), at));
            let Some(at) = worst else { return };
            self.counts[row.remove(at)] -= 1;
        }
    }

    fn fits(&self, pg: usize, from: Option<usize>, to: usize) -> bool {
        let row = &self.rows[pg];
        let zone = self.zones[to];
        let others = row.iter().flatten().filter(|site| Some(**site) != from);
        row.contains(&from)
            && !row.contains(&Some(to))
            && others.filter(|site| self.zones[**site] == zone).count() < self.per_zone
    }

    /// The PG whose replica moves from one node to the other. The choice among the possible PGs is
    /// deterministic and depends on the target. So nodes share PGs with many others, and a node
    /// that returns gets its former PGs.
    fn between(&self, from: Option<usize>, to: usize) -> Option<usize> {
        let fitting = (0..self.rows.len()).filter(|&pg| self.fits(pg, from, to));
        fitting.max_by_key(|&pg| draw(pg, &self.sites[to].name))
    }

    /// The shortest path from a surplus to a missing replica.
    fn way(&self) -> Option<Vec<Step>> {
        let missing = |site: usize| self.counts[site] < self.shares[site];
        let homeless = self.rows.iter().any(|row| row.contains(&None));
        let full = (0..self.sites.len()).filter(|&s| self.counts[s] > self.shares[s]).map(Some);
        let starts: Vec<Option<usize>> = if homeless { vec![None] } else { full.collect() };
        let mut came: Vec<Option<(Option<usize>, usize)>> = vec![None; self.sites.len()];
        let mut queue: VecDeque<Option<usize>> = starts.iter().copied().collect();
        while let Some(from) = queue.pop_front() {
            // Nodes that lack the most replicas come first.
            let mut next: Vec<usize> = (0..self.sites.len())
                .filter(|&to| came[to].is_none() && Some(to) != from && !starts.contains(&Some(to)))
                .collect();
            next.sort_by_key(|&to| self.counts[to] as i64 - self.shares[to] as i64);
            for to in next {
                let Some(pg) = self.between(from, to) else { continue };
                came[to] = Some((from, pg));
                if missing(to) {
                    let (mut steps, mut at) = (Vec::new(), Some(to));
                    while let Some(to) = at
                        && let Some((from, pg)) = came[to]
                    {
                        steps.push(Step { pg, from, to });
                        at = from;
                    }
                    return Some(steps);
                }
                queue.push_back(Some(to));
            }
        }
        None
    }

    /// Moves the replicas, starting with the last step. Returns whether any moved.
    fn go(&mut self, steps: &[Step]) -> bool {
        let mut moved = false;
        for step in steps {
            if !self.fits(step.pg, step.from, step.to) {
                return moved;
            }
            let place = self.rows[step.pg].iter().position(|site| *site == step.from);
            self.rows[step.pg][place.unwrap_or(0)] = Some(step.to);
            self.counts[step.to] += 1;
            if let Some(from) = step.from {
                self.counts[from] -= 1;
            }
            moved = true;
        }
        moved
    }

    /// Undoes unnecessary moves. While nodes can pass replicas around a cycle so that more replicas
    /// stay where they were, they do. The number of replicas per node does not change.
    fn spare(&mut self, today: &[Vec<usize>]) {
        while let Some(circle) = self.circle(today) {
            for step in &circle {
                if let Some(from) = step.from {
                    self.swap(step.pg, from, step.to);
                }
            }
        }
    }

    /// A cycle that saves a move. Each step uses a different PG, so that the steps do not conflict.
    fn circle(&self, today: &[Vec<usize>]) -> Option<Vec<Step>> {
        let count = self.sites.len();
        // The cheapest step between any two nodes: the number of moves that it adds, and its PG.
        let mut steps: Vec<Vec<Option<(i32, usize)>>> = vec![vec![None; count]; count];
        for (pg, row) in self.rows.iter().enumerate() {
            let new = |site: usize| i32::from(!today[pg].contains(&site));
            for from in row.iter().flatten().copied() {
                for to in (0..count).filter(|to| self.fits(pg, Some(from), *to)) {
                    let cost = new(to) - new(from);
                    let best = &mut steps[from][to];
                    if best.is_none_or(|(least, _)| cost < least) {
                        *best = Some((cost, pg));
                    }
                }
            }
        }
        // Bellman-Ford: a node whose cost still decreases after as many rounds as there are nodes
        // is reachable from a negative cycle.
        let (mut costs, mut came) = (vec![0; count], vec![0; count]);
        let mut cheaper = None;
        for _ in 0..count {
            cheaper = None;
            for from in 0..count {
                for to in 0..count {
                    if let Some((cost, _)) = steps[from][to]
                        && costs[from] + cost < costs[to]
                    {
                        costs[to] = costs[from] + cost;
                        came[to] = from;
                        cheaper = Some(to);
                    }
                }
            }
        }
        let start = (0..count).fold(cheaper?, |site, _| came[site]);
        let mut circle: Vec<Step> = Vec::new();
        let mut to = start;
        loop {
            let from = came[to];
            let (_, pg) = steps[from][to]?;
            if circle.iter().any(|step| step.pg == pg) {
                return None;
            }
            circle.push(Step { pg, from: Some(from), to });
            to = from;
            if to == start {
                return Some(circle);
            }
        }
    }

    fn swap(&mut self, pg: usize, from: usize, to: usize) {
        for site in self.rows[pg].iter_mut().filter(|site| **site == Some(from)) {
            *site = Some(to);
        }
    }

    /// Unchanged rows keep their order. In the others, a deterministic draw decides which replica
    /// is first and is written to.
    fn finish(self, today: &[Vec<usize>]) -> Vec<Vec<usize>> {
        let rows = self.rows.into_iter().zip(today).enumerate();
        rows.map(|(pg, (row, before))| {
            let mut row: Vec<usize> = row.into_iter().flatten().collect();
            if row.len() == before.len() && row.iter().all(|site| before.contains(site)) {
                return before.clone();
            }
            row.sort_by_key(|site| draw(pg, &self.sites[*site].name));
            row
        })
        .collect()
    }
}

/// Number of replicas that each node should have.
fn shares(
    sites: &[Site],
    zones: &[usize],
    zone_count: usize,
    per_zone: usize,
    pgs: usize,
    copies: usize,
    counts: &[usize],
) -> Vec<usize> {
    let in_zone = |zone: usize| (0..sites.len()).filter(move |&site| zones[site] == zone);
    let whole: Vec<Claim> = (0..zone_count)
        .map(|zone| Claim {
            weight: in_zone(zone).map(|site| sites[site].capacity.max(1) as f64).sum(),
            limit: pgs * in_zone(zone).count().min(per_zone),
            has: in_zone(zone).map(|site| counts[site]).sum(),
        })
        .collect();
    let mut shares = vec![0; sites.len()];
    for (zone, share) in divide(pgs * copies, &whole).into_iter().enumerate() {
        let members: Vec<usize> = in_zone(zone).collect();
        let claims: Vec<Claim> = members
            .iter()
            .map(|&site| Claim {
                weight: sites[site].capacity.max(1) as f64,
                limit: pgs,
                has: counts[site],
            })
            .collect();
        for (site, share) in members.into_iter().zip(divide(share, &claims)) {
            shares[site] = share;
        }
    }
    shares
}

struct Claim {
    weight: f64,
    limit: usize,
    has: usize,
}

/// Divides a number by weight, within limits. The remainder goes to nodes that already have more.
fn divide(total: usize, claims: &[Claim]) -> Vec<usize> {
    let mut fixed: Vec<Option<usize>> = vec![None; claims.len()];
    loop {
        let left = total.saturating_sub(fixed.iter().flatten().sum());
        let open: Vec<usize> = (0..claims.len()).filter(|&c| fixed[c].is_none()).collect();
        let weight: f64 = open.iter().map(|&c| claims[c].weight).sum();
        let fair = |c: usize| left as f64 * claims[c].weight / weight;
        let over: Vec<usize> =
            open.iter().copied().filter(|&c| fair(c) > claims[c].limit as f64).collect();
        if !over.is_empty() {
            over.into_iter().for_each(|c| fixed[c] = Some(claims[c].limit));
            continue;
        }
        let mut shares: Vec<usize> =
            (0..claims.len()).map(|c| fixed[c].unwrap_or_else(|| fair(c) as usize)).collect();
        let mut rest = total.saturating_sub(shares.iter().sum());
        let mut order = open;
        let part = |c: usize| fair(c) - fair(c).floor();
        order.sort_by(|&a, &b| {
            let has = |c: usize| claims[c].has > shares[c];
            has(b).cmp(&has(a)).then(part(b).total_cmp(&part(a))).then(a.cmp(&b))
        });
        for c in order {
            if rest > 0 && shares[c] < claims[c].limit {
                shares[c] += 1;
                rest -= 1;
            }
        }
        return shares;
    }
}

/// A pseudo-random number that is the same on every machine and at any time.
fn draw(pg: usize, name: &str) -> u64 {
    let mut x = name.bytes().fold(0xcbf2_9ce4_8422_2325u64, |x, byte| {
        (x ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    x ^= (pg as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn site(n: usize, zones: usize, capacity: u64) -> Site {
        Site { name: format!("s{n}"), zone: format!("z{}", n % zones), capacity }
    }

    /// Number of replicas in the second layout that are not in the first.
    fn moved(before: &[Vec<usize>], after: &[Vec<usize>]) -> usize {
        let new = |(b, a): (&Vec<usize>, &Vec<usize>)| a.iter().filter(|s| !b.contains(s)).count();
        before.iter().zip(after).map(new).sum()
    }

    fn counts(rows: &[Vec<usize>], sites: usize) -> Vec<usize> {
        let count = |site| rows.iter().filter(|row| row.contains(&site)).count();
        (0..sites).map(count).collect()
    }

    /// Checks the invariants of a placement.
    fn check(sites: &[Site], rows: &[Vec<usize>], copies: usize) {
        let zones: BTreeSet<&str> = sites.iter().map(|site| site.zone.as_str()).collect();
        for row in rows {
            let mut distinct = row.clone();
            distinct.sort_unstable();
            distinct.dedup();
            assert_eq!(distinct.len(), copies.min(sites.len()), "replicas on distinct nodes");
            let mut used: Vec<&str> = row.iter().map(|&s| sites[s].zone.as_str()).collect();
            used.sort_unstable();
            used.dedup();
            if zones.len() >= copies {
                assert_eq!(
                    used.len(),
                    copies,
                    "two replicas in a zone while zones suffice: {row:?}"
                );
            }
        }
    }

    #[test]
    fn replicas_are_apart_and_balanced_and_few_of_them_move() {
        const PGS: usize = 128;
        for seed in 0..300 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (count, zones, copies) =
                (rng.random_range(2..11), rng.random_range(1..6), rng.random_range(1..4));
            let mut sites: Vec<Site> =
                (0..count).map(|n| site(n, zones, rng.random_range(4..9))).collect();
            let first = place(&sites, &vec![Vec::new(); PGS], copies);
            check(&sites, &first, copies);
            assert_eq!(place(&sites, &first, copies), first, "seed {seed}: what is right stays");
            if copies == 1 {
                let all: u64 = sites.iter().map(|site| site.capacity).sum();
                for (have, site) in counts(&first, count).iter().zip(&sites) {
                    let fair = PGS as f64 * site.capacity as f64 / all as f64;
                    assert!((*have as f64 - fair).abs() <= 1.0, "seed {seed}: {have} for {fair}");
                }
            }

            // Add a node.
            sites.push(site(count, zones, 6));
            let grown = place(&sites, &first, copies);
            check(&sites, &grown, copies);
            least(&first, &grown, &sites, copies);

            // Remove a node.
            let gone = rng.random_range(0..sites.len());
            sites.remove(gone);
            let left: Vec<Vec<usize>> = grown
                .iter()
                .map(|row| {
                    let others = row.iter().filter(|s| **s != gone);
                    others.map(|s| if *s > gone { s - 1 } else { *s }).collect()
                })
                .collect();
            let shrunk = place(&sites, &left, copies);
            check(&sites, &shrunk, copies);
            least(&left, &shrunk, &sites, copies);
        }
    }

    /// Allows at most a tenth more moves than the nodes with new replicas lacked. Allows more if
    /// there are few nodes or zones.
    fn least(before: &[Vec<usize>], after: &[Vec<usize>], sites: &[Site], copies: usize) {
        let (had, have) = (counts(before, sites.len()), counts(after, sites.len()));
        let least: usize = had.iter().zip(&have).map(|(b, a)| a.saturating_sub(*b)).sum();
        let zones: BTreeSet<&str> = sites.iter().map(|site| site.zone.as_str()).collect();
        let few = |count: usize| count < copies + 3;
        let tight = few(sites.len()) || copies > 1 && zones.len() > 1 && few(zones.len());
        let (moved, factor) = (moved(before, after), if tight { 17 } else { 11 });
        assert!(moved * 10 <= least * factor + 20, "{moved} replicas moved, {least} had to");
    }

    #[test]
    fn a_fourth_node_gets_a_quarter_and_one_that_comes_back_what_it_had() {
        let mut sites: Vec<Site> = (0..3).map(|n| site(n, 9, 1)).collect();
        let three = place(&sites, &vec![Vec::new(); 64], 2);
        sites.push(site(3, 9, 1));
        let four = place(&sites, &three, 2);
        assert_eq!(counts(&four, 4), [32; 4]);
        assert_eq!(moved(&three, &four), 32);
        let without: Vec<Vec<usize>> =
            four.iter().map(|row| row.iter().copied().filter(|s| *s != 3).collect()).collect();
        let without = place(&sites[..3], &without, 2);
        let again = place(&sites, &without, 2);
        let same = (0..64).filter(|&pg| again[pg].contains(&3) && four[pg].contains(&3)).count();
        assert!(same >= 24, "it has {same} of its 32 groups again");
    }
}
