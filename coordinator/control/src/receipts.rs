//! Checks by receipts whether everything that a commit refers to is durable. A pure function of
//! signed receipts and the layout.
//!
//! A receipt counts if a node signed it that keeps the PG in the current layout, for this fabric
//! and job, in the node's current incarnation, and under a layout epoch in which the PG had its
//! present replicas. The puts of a window need receipts from `min_durable` distinct nodes that hold
//! all of them. Ids that storage already had need one node, which attests `min_durable` replicas.
//!
//! While a job runs, [`fold`] summarizes its windows: for each PG it records which nodes the
//! windows depend on. The commit checks the summary against the layout at that time, with the same
//! result as for the single receipts.

use std::collections::{BTreeMap, BTreeSet};

use outrider_proto::frame::Space;
use outrider_proto::ids::{
    ChunkId, FabricId, JobId, NodeIncarnation, PgId, PointId, SessionId, Window,
};
use outrider_proto::layout::Layout;
use outrider_proto::receipt::{FoldedPg, FoldedReceipt, NamedReceipt, Receipt};

/// A PG, the number of ids put to it, and the number of its ids that storage already had.
pub type PgCounts = (PgId, u32, u32);

/// What a client did in one window, and the receipts that it got for it.
#[derive(Debug, Clone)]
pub struct WindowClaim {
    pub session: SessionId,
    pub window: Window,
    pub pgs: Vec<PgCounts>,
    /// Encoded receipts: those of storage nodes, or one folded receipt.
    pub receipts: Vec<Vec<u8>>,
}

/// The windows of a job, and what is needed to verify their receipts.
#[derive(Debug)]
pub struct JobClaims {
    pub fabric: FabricId,
    pub job: JobId,
    /// Public half of the key that signs folded receipts.
    pub ticket_key: Vec<u8>,
    pub windows: Vec<WindowClaim>,
}

/// The parts of a commit that prove durability.
#[derive(Debug)]
pub struct CommitEvidence {
    pub claims: JobClaims,
    pub point: PointId,
    pub manifest: ChunkId,
    /// Encoded receipts of the root record.
    pub roots: Vec<Vec<u8>>,
}

/// Nodes whose receipts count, with their incarnations at that time.
pub type Witnesses = BTreeSet<(String, NodeIncarnation)>;

/// Why a commit is not durable yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MissingReceipts {
    /// There is no layout to check against.
    #[error("too few storage nodes have joined: there is no layout yet")]
    NoLayout,
    /// Chunks or pages of these PGs lack receipts.
    #[error("receipts of enough current storage nodes are missing for {} placement groups", .0.len())]
    Pgs(Vec<PgId>),
    /// The root record lacks receipts.
    #[error("the root record is confirmed by {found} current storage nodes, {needed} are needed")]
    Root { found: usize, needed: usize },
}

/// Checks the evidence against the layout.
///
/// # Errors
/// [`MissingReceipts`]. The agent asks the storage nodes again, sends what is missing, and repeats the
/// commit.
pub fn verify(evidence: &CommitEvidence, layout: &Layout) -> Result<Witnesses, MissingReceipts> {
    // Only an empty layout has no PG for the manifest.
    let manifest_pg = layout.pg_of(&evidence.manifest).ok_or(MissingReceipts::NoLayout)?;
    let mut judged = judge(&evidence.claims, layout);
    let of_manifest = |&(pg, puts, haves): &PgCounts| pg == manifest_pg && (puts > 0 || haves > 0);
    // Every point has its own manifest. A commit that claims nothing for it cannot have stored it.
    if !evidence.claims.windows.iter().flat_map(|claim| &claim.pgs).any(of_manifest) {
        judged.lacking.insert(manifest_pg);
    }
    if !judged.lacking.is_empty() {
        return Err(MissingReceipts::Pgs(judged.lacking.into_iter().collect()));
    }
    verify_root(evidence, layout, &mut judged.witnesses)?;
    Ok(judged.witnesses)
}

/// Summarizes windows: returns one claim for all their PGs, and the receipt to sign for it. PGs
/// that are not covered are included in the claim but not in the receipt, so that the commit
/// detects them.
///
/// # Errors
/// [`MissingReceipts::NoLayout`].
pub fn fold(
    claims: &JobClaims,
    layout: &Layout,
) -> Result<(Vec<PgCounts>, FoldedReceipt), MissingReceipts> {
    if layout.pgs.is_empty() {
        return Err(MissingReceipts::NoLayout);
    }
    let judged = judge(claims, layout);
    // Only whether a count is zero matters from here on.
    let mut claimed: BTreeMap<PgId, (u32, u32)> = BTreeMap::new();
    for &(pg, puts, haves) in claims.windows.iter().flat_map(|claim| &claim.pgs) {
        let sum = claimed.entry(pg).or_default();
        *sum = (sum.0.max(puts.min(1)), sum.1.max(haves.min(1)));
    }
    let sets = |smallest: SmallestSets| {
        smallest.0.into_iter().map(|set| set.into_iter().collect()).collect()
    };
    let covered = judged.covered.into_iter().filter(|(pg, _)| !judged.lacking.contains(pg));
    let receipt = FoldedReceipt {
        fabric: claims.fabric,
        job: claims.job,
        layout_epoch: layout.epoch,
        nodes: layout.nodes.iter().map(|n| (n.name.clone(), n.incarnation)).collect(),
        pgs: covered
            .map(|(pg, on)| FoldedPg { pg, puts: sets(on.puts), haves: sets(on.haves) })
            .collect(),
    };
    Ok((claimed.into_iter().map(|(pg, (puts, haves))| (pg, puts, haves)).collect(), receipt))
}

/// Storage nodes, by their index in the layout.
type Nodes = BTreeSet<u16>;

/// Sets of nodes, each of which must have enough current nodes. A set that contains another one is
/// redundant: if enough nodes of the smaller one are current, enough of the larger one are too. So
/// there are never more sets than combinations of a PG's replicas.
#[derive(Debug, Clone, Default, PartialEq)]
struct SmallestSets(Vec<Nodes>);

impl SmallestSets {
    fn add(&mut self, set: Nodes) {
        if !self.0.iter().any(|known| known.is_subset(&set)) {
            self.0.retain(|known| !set.is_subset(known));
            self.0.push(set);
        }
    }
}

/// The nodes that the windows of a PG depend on.
#[derive(Debug, Clone, Default, PartialEq)]
struct PgDependencies {
    puts: SmallestSets,
    haves: SmallestSets,
}

struct ClaimVerdict {
    covered: BTreeMap<PgId, PgDependencies>,
    lacking: BTreeSet<PgId>,
    witnesses: Witnesses,
}

fn judge(claims: &JobClaims, layout: &Layout) -> ClaimVerdict {
    let mut judged = ClaimVerdict {
        covered: BTreeMap::new(),
        lacking: BTreeSet::new(),
        witnesses: Witnesses::new(),
    };
    for claim in &claims.windows {
        let words = words(claims, claim, layout, &mut judged.witnesses);
        for &(pg, puts, haves) in &claim.pgs {
            match words.cover(layout, pg, puts, haves) {
                Some(on) => {
                    let known = judged.covered.entry(pg).or_default();
                    on.puts.0.into_iter().for_each(|set| known.puts.add(set));
                    on.haves.0.into_iter().for_each(|set| known.haves.add(set));
                }
                None => {
                    judged.lacking.insert(pg);
                }
            }
        }
    }
    judged
}

/// The contents of a claim's receipts.
enum ReceiptContents {
    /// Per storage node and PG, the best receipt: number of puts up to which all are held, and
    /// number of ids that it already had.
    Signed(BTreeMap<u16, BTreeMap<PgId, (u32, u32)>>),
    /// A leader's earlier summary, without nodes that are no longer current.
    Folded(BTreeMap<PgId, PgDependencies>),
}

impl ReceiptContents {
    /// The nodes that a PG of the claim depends on. `None` if they are too few.
    fn cover(&self, layout: &Layout, pg: PgId, puts: u32, haves: u32) -> Option<PgDependencies> {
        let replicas = layout.pgs.get(usize::from(pg.0))?;
        let needed = usize::from(layout.min_durable).max(1);
        let on = match self {
            Self::Folded(pgs) => pgs.get(&pg)?.clone(),
            Self::Signed(words) => {
                let those = |enough: &dyn Fn(&(u32, u32)) -> bool| -> Nodes {
                    let said = |node: &&u16| words.get(*node).and_then(|pgs| pgs.get(&pg));
                    replicas.iter().filter(|node| said(node).is_some_and(enough)).copied().collect()
                };
                let mut on = PgDependencies::default();
                if puts > 0 {
                    on.puts.add(those(&|(through, _)| *through >= puts));
                }
                if haves > 0 {
                    on.haves.add(those(&|(_, confirmed)| *confirmed >= haves));
                }
                on
            }
        };
        let enough = |sets: &SmallestSets, claimed: u32, least: usize| {
            (claimed == 0 || !sets.0.is_empty()) && sets.0.iter().all(|set| set.len() >= least)
        };
        (enough(&on.puts, puts, needed) && enough(&on.haves, haves, 1)).then_some(on)
    }
}

fn words(
    claims: &JobClaims,
    claim: &WindowClaim,
    layout: &Layout,
    witnesses: &mut Witnesses,
) -> ReceiptContents {
    if let [only] = &claim.receipts[..]
        && let Ok(folded) = FoldedReceipt::verify(only, &claims.ticket_key)
    {
        return ReceiptContents::Folded(unfold(claims, &folded, layout, witnesses));
    }
    let mut by_node: BTreeMap<u16, BTreeMap<PgId, (u32, u32)>> = BTreeMap::new();
    for bytes in &claim.receipts {
        let verified = Receipt::verify(bytes, |name| key_of(layout, name));
        let Ok(receipt) = verified else { continue };
        let place = layout.nodes.iter().zip(0u16..).find(|(node, _)| node.name == receipt.node);
        let Some((_, place)) = place.filter(|(node, _)| node.incarnation == receipt.incarnation)
        else {
            continue;
        };
        let about_this = (receipt.fabric, receipt.job, receipt.session, receipt.window)
            == (claims.fabric, claims.job, claim.session, claim.window);
        let counts = |pg: PgId| layout.is_as_under(pg, receipt.layout_epoch);
        if !about_this || !receipt.pgs.iter().any(|said| counts(said.pg)) {
            continue;
        }
        witnesses.insert((receipt.node, receipt.incarnation));
        let node = by_node.entry(place).or_default();
        for pg in receipt.pgs.into_iter().filter(|said| counts(said.pg)) {
            let word = node.entry(pg.pg).or_default();
            word.0 = word.0.max(pg.puts_through);
            word.1 = word.1.max(pg.haves);
        }
    }
    ReceiptContents::Signed(by_node)
}

fn unfold(
    claims: &JobClaims,
    folded: &FoldedReceipt,
    layout: &Layout,
    witnesses: &mut Witnesses,
) -> BTreeMap<PgId, PgDependencies> {
    if (folded.fabric, folded.job) != (claims.fabric, claims.job) {
        return BTreeMap::new();
    }
    // The present indexes of the nodes that are still in the same incarnation.
    let places: Vec<Option<u16>> = folded
        .nodes
        .iter()
        .map(|(name, life)| {
            let mut now = layout.nodes.iter().zip(0u16..);
            now.find(|(node, _)| (&node.name, &node.incarnation) == (name, life)).map(|(_, at)| at)
        })
        .collect();
    let mut read = |sets: &[Vec<u16>]| {
        let mut smallest = SmallestSets::default();
        for set in sets {
            let current = |then: &u16| places.get(usize::from(*then)).copied().flatten();
            let still: Nodes = set.iter().filter_map(current).collect();
            witnesses.extend(still.iter().map(|place| {
                let node = &layout.nodes[usize::from(*place)];
                (node.name.clone(), node.incarnation)
            }));
            smallest.add(still);
        }
        smallest
    };
    let rests_on =
        |pg: &FoldedPg| (pg.pg, PgDependencies { puts: read(&pg.puts), haves: read(&pg.haves) });
    let counts = |pg: &&FoldedPg| layout.is_as_under(pg.pg, folded.layout_epoch);
    folded.pgs.iter().filter(counts).map(rests_on).collect()
}

fn verify_root(
    evidence: &CommitEvidence,
    layout: &Layout,
    witnesses: &mut Witnesses,
) -> Result<(), MissingReceipts> {
    let needed = usize::from(layout.min_durable).max(1);
    let mut by_record: BTreeMap<ChunkId, BTreeSet<String>> = BTreeMap::new();
    for bytes in &evidence.roots {
        let Ok(receipt) = NamedReceipt::verify(bytes, |name| key_of(layout, name)) else {
            continue;
        };
        // A node that is about to leave the layout may take its replica with it.
        let current = layout.place(&receipt.node).is_some_and(|place| {
            layout.nodes[usize::from(place)].incarnation == receipt.incarnation
                && layout.stays(place)
        });
        let about_this = receipt.fabric == evidence.claims.fabric
            && receipt.space == Space::Root as u8
            && receipt.key == evidence.point.to_bytes();
        if current && about_this {
            witnesses.insert((receipt.node.clone(), receipt.incarnation));
            by_record.entry(receipt.id).or_default().insert(receipt.node);
        }
    }
    // Receipts of two different root records for one point are not added up.
    let found = by_record.values().map(BTreeSet::len).max().unwrap_or(0);
    if found >= needed { Ok(()) } else { Err(MissingReceipts::Root { found, needed }) }
}

fn key_of<'l>(layout: &'l Layout, name: &str) -> Option<&'l [u8]> {
    layout.node(name).map(|node| node.receipt_key.as_slice())
}

#[cfg(test)]
mod tests;
