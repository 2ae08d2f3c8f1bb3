//! An even sample of a stream whose length is not known in advance.

/// Takes a place at every stride of the items' weights. When there are too many, it drops every second
/// one and doubles the stride, so that a long stream ends with at least half of the allowed number.
pub(super) struct Sample<T> {
    /// Each with its offset within the item's weight.
    places: Vec<(T, u64)>,
    max_places: usize,
    stride: u128,
    total_weight: u128,
}

impl<T: Clone> Sample<T> {
    pub(super) fn new(max_places: usize, min_stride: u64) -> Self {
        Self { places: Vec::new(), max_places, stride: min_stride.into(), total_weight: 0 }
    }

    pub(super) fn offer(&mut self, item: &T, weight: u64) {
        let start = self.total_weight;
        self.total_weight += u128::from(weight);

        while self.total_weight / self.stride > self.max_places as u128 {
            self.places = std::mem::take(&mut self.places).into_iter().skip(1).step_by(2).collect();
            self.stride *= 2;
        }
        for number in start / self.stride..self.total_weight / self.stride {
            let last_of_stride = (number + 1) * self.stride - 1;
            self.places.push((item.clone(), (last_of_stride - start) as u64));
        }
    }

    pub(super) fn places(&self) -> &[(T, u64)] {
        &self.places
    }

    /// The weight for which each place stands.
    pub(super) fn share(&self) -> u64 {
        u64::try_from(self.stride).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::Sample;

    #[test]
    fn each_item_gets_the_places_that_its_weight_deserves() {
        let huge = [u64::MAX, 1, u64::MAX / 3];
        let mixed = Vec::from_iter((0..100_000).map(|n| if n == 70_000 { 1 << 30 } else { n }));
        for weights in [&huge[..], &mixed] {
            let mut sample = Sample::new(64, 1);
            for (item, weight) in weights.iter().enumerate() {
                sample.offer(&item, *weight);
            }

            assert!((32..=64).contains(&sample.places().len()));
            let mut counts = vec![0_u64; weights.len()];
            for (item, offset) in sample.places() {
                assert!(*offset < weights[*item]);
                counts[*item] += 1;
            }
            for (count, weight) in counts.iter().zip(weights) {
                assert!(count.abs_diff(weight / sample.share()) <= 1);
            }
        }
    }
}
