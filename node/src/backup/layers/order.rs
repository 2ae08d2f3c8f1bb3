//! Decides the order in which layers are read, and which ranges of each. Pure.
//!
//! Two disks whose chains have files in common can differ only in ranges that the other files hold.
//! A layer is therefore derived from a disk that is known already, and only those ranges are read:
//! the last checkpoint before the point from the point's own disk, the one before that from its
//! successor, and a branch from the layer where it begins. Each file's content is read about once
//! from either side, for any number of checkpoints.

/// The known tree that a layer is derived from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LayerBase {
    /// The same layer of the parent point: nothing has changed since.
    Parent,
    /// The disk at the point.
    Point,
    /// Another layer of the same disk.
    Layer(usize),
    /// No known tree: all allocated ranges are read.
    Nothing,
}

/// How a layer is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LayerStep {
    pub(super) from: LayerBase,
    /// Number of files of its own chain, from the leaf, that the other chain lacks.
    pub(super) own: usize,
    /// Number of files of the other chain that its own chain lacks.
    pub(super) other: usize,
    /// The stage in which it is read. A layer depends only on layers of earlier stages.
    pub(super) stage: usize,
}

/// Plans the layers of one disk. `point` is the chain of the disk at the point, leaf first, if the
/// VM has the disk there; `unchanged` marks the layers that the parent point has.
pub(super) fn plan<F: PartialEq>(
    point: Option<&[F]>,
    layers: &[Vec<F>],
    unchanged: &[bool],
) -> Vec<LayerStep> {
    let kept = LayerStep { from: LayerBase::Parent, own: 0, other: 0, stage: 0 };
    let mut steps: Vec<Option<LayerStep>> =
        unchanged.iter().map(|unchanged| unchanged.then_some(kept)).collect();
    steps.resize(layers.len(), None);
    let mut known: Vec<(LayerBase, &[F], usize)> = Vec::new();
    known.extend(point.map(|chain| (LayerBase::Point, chain, 0)));
    for (at, chain) in layers.iter().enumerate() {
        if steps[at].is_some() {
            known.push((LayerBase::Layer(at), chain, 1));
        }
    }
    loop {
        let open = steps.iter().enumerate().filter(|(_, step)| step.is_none());
        let nearest = open
            .flat_map(|(at, _)| known.iter().map(move |other| (at, other)))
            .filter_map(|(at, (from, chain, stage))| {
                let (own, other) = apart(&layers[at], chain)?;
                Some((own + other, at, LayerStep { from: *from, own, other, stage: *stage }))
            })
            .min_by_key(|(apart, at, step)| (*apart, step.stage, *at));
        let (at, step) = match nearest {
            Some((_, at, step)) => (at, step),
            None => match steps.iter().position(Option::is_none) {
                Some(at) => {
                    (at, LayerStep { from: LayerBase::Nothing, own: 0, other: 0, stage: 0 })
                }
                None => return steps.into_iter().flatten().collect(),
            },
        };
        steps[at] = Some(step);
        known.push((LayerBase::Layer(at), &layers[at], step.stage + 1));
    }
}

/// How many files of each chain, from the leaf, are not common to both; `None` when the chains have
/// no common file.
fn apart<F: PartialEq>(a: &[F], b: &[F]) -> Option<(usize, usize)> {
    let common = a.iter().rev().zip(b.iter().rev()).take_while(|(a, b)| a == b).count();
    (common > 0).then(|| (a.len() - common, b.len() - common))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chains as text, base first, for readability.
    fn chain(files: &str) -> Vec<char> {
        files.chars().rev().collect()
    }

    fn step(from: LayerBase, own: usize, other: usize, stage: usize) -> LayerStep {
        LayerStep { from, own, other, stage }
    }

    #[test]
    fn ancestors_are_distinguished_from_the_point_one_by_one_and_branches_from_where_they_leave() {
        // base a <- b <- c <- d is the point's chain; checkpoints froze a, b and c; another branch
        // is a <- x <- y.
        let layers = ["a", "ab", "abc", "ax", "axy"].map(chain);
        let plan = plan(Some(&chain("abcd")), &layers, &[false; 5]);
        assert_eq!(plan[2], step(LayerBase::Point, 0, 1, 0));
        assert_eq!(plan[1], step(LayerBase::Layer(2), 0, 1, 1));
        assert_eq!(plan[0], step(LayerBase::Layer(1), 0, 1, 2));
        assert_eq!(plan[3], step(LayerBase::Layer(0), 1, 0, 3));
        assert_eq!(plan[4], step(LayerBase::Layer(3), 1, 0, 4));
    }

    #[test]
    fn layers_of_the_parent_point_are_taken_and_others_distinguished_from_them_where_they_are_nearer()
     {
        let layers = ["a", "ab", "ax"].map(chain);
        let plan = plan(Some(&chain("abcd")), &layers, &[true, false, false]);
        assert_eq!(plan[0], step(LayerBase::Parent, 0, 0, 0));
        assert_eq!(plan[1], step(LayerBase::Layer(0), 1, 0, 1));
        assert_eq!(plan[2], step(LayerBase::Layer(0), 1, 0, 1));
    }

    #[test]
    fn a_disk_that_the_vm_has_not_any_more_is_read_once_and_then_reported() {
        let layers = ["p", "pq", "z"].map(chain);
        let plan = plan(None, &layers, &[false; 3]);
        assert_eq!(plan[0], step(LayerBase::Nothing, 0, 0, 0));
        assert_eq!(plan[1], step(LayerBase::Layer(0), 1, 0, 1));
        assert_eq!(plan[2], step(LayerBase::Nothing, 0, 0, 0), "another file altogether");
    }
}
