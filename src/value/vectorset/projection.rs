//! The matrix with which `VADD ... REDUCE` lowers the dimension of vectors.

use aikv_sys::simd::dot_f32;

#[derive(Clone)]
pub(crate) struct Projection {
    input_dim: usize,
    /// One row per output component, as little-endian `f32`.
    matrix: Box<[u8]>,
}

impl Projection {
    pub(crate) fn matrix_bytes(input_dim: usize, output_dim: usize) -> usize {
        input_dim * output_dim * size_of::<f32>()
    }

    /// Builds the same matrix as Redis 8.8: the top left corner of a Hadamard matrix.
    pub(crate) fn new(input_dim: usize, output_dim: usize) -> Projection {
        let scale = 1.0 / (input_dim as f32).sqrt();
        let mut matrix = Vec::with_capacity(Self::matrix_bytes(input_dim, output_dim));
        for row in 0..output_dim {
            for column in 0..input_dim {
                let entry = if (row & column).count_ones().is_multiple_of(2) { scale } else { -scale };
                matrix.extend(entry.to_le_bytes());
            }
        }
        Projection { input_dim, matrix: matrix.into() }
    }

    /// Uses a saved matrix. Returns `None` if it has the wrong size.
    pub(super) fn from_matrix(input_dim: usize, output_dim: usize, matrix: Vec<u8>) -> Option<Projection> {
        let is_valid = matrix.len() == Self::matrix_bytes(input_dim, output_dim);
        is_valid.then(|| Projection { input_dim, matrix: matrix.into() })
    }

    pub(crate) fn input_dim(&self) -> usize {
        self.input_dim
    }

    pub(super) fn matrix(&self) -> &[u8] {
        &self.matrix
    }

    /// Projects a vector that has the input dimension.
    pub(crate) fn apply(&self, vector: &[f32]) -> Vec<f32> {
        let input: Vec<u8> = vector.iter().flat_map(|x| x.to_le_bytes()).collect();
        self.matrix.chunks_exact(input.len()).map(|row| dot_f32(row, &input)).collect()
    }
}
