//! A sequence of numbers in which an insertion or removal takes time proportional to its distance from the previous
//! one. The two ends count as adjacent, so both a queue and a pass over all positions are cheap.

use std::collections::VecDeque;

#[derive(Debug)]
pub(super) struct Ring {
    /// The numbers, rotated so that the latest change is at the front.
    rotated: VecDeque<u32>,
    /// The index of the front, which is at most the length.
    front: usize,
}

impl FromIterator<u32> for Ring {
    fn from_iter<I: IntoIterator<Item = u32>>(numbers: I) -> Self {
        Self { rotated: numbers.into_iter().collect(), front: 0 }
    }
}

impl Ring {
    fn position(&self, index: usize) -> usize {
        (index + self.rotated.len() - self.front).checked_rem(self.rotated.len()).unwrap_or(0)
    }

    fn rotate_to(&mut self, index: usize) {
        self.rotated.rotate_left(self.position(index));
        self.front = index;
    }

    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut u32> {
        let position = (index < self.rotated.len()).then(|| self.position(index))?;
        self.rotated.get_mut(position)
    }

    pub(super) fn insert(&mut self, index: usize, number: u32) {
        self.rotate_to(index.min(self.rotated.len()));
        self.rotated.push_front(number);
    }

    pub(super) fn remove(&mut self, index: usize) {
        if index < self.rotated.len() {
            self.rotate_to(index);
            self.rotated.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_is_its_model() {
        let (mut ring, mut model) = ((0..3).collect::<Ring>(), vec![0, 1, 2]);
        let mut random = fastrand::Rng::with_seed(1);
        for number in 3..2000 {
            let index = random.usize(..=model.len());
            if random.u8(..5) < 2 {
                ring.insert(index, number);
                model.insert(index, number);
            } else {
                ring.remove(index);
                _ = (index < model.len()).then(|| model.remove(index));
            }
            assert_eq!((0..).map_while(|index| ring.get_mut(index).copied()).collect::<Vec<_>>(), model);
        }
    }
}
