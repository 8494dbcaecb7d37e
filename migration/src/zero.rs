//! Zero page detection.

/// Bytes compared before the first early exit; a multiple of the length of every vector register.
const STRIDE: usize = 256;

/// Whether every byte is zero. The inner loop has no branch, so that the compiler vectorises it; most pages that are
/// not zero are detected in their first stride.
pub fn is_zero(bytes: &[u8]) -> bool {
    let strides = bytes.chunks_exact(STRIDE);
    strides.remainder().iter().all(|byte| *byte == 0)
        && strides
            .into_iter()
            .all(|stride| stride.iter().fold(0, |all, byte| all | byte) == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_set_bit_makes_a_page_nonzero() {
        let mut page = [0; 4096];
        assert!(is_zero(&page));
        for at in 0..page.len() {
            page[at] = 1 << (at % 8);
            assert!(!is_zero(&page), "byte {at}");
            page[at] = 0;
        }
    }
}
