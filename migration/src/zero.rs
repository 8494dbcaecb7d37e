//! Zero page detection.

/// Bytes compared between early exits; a multiple of the length of every vector register.
const STRIDE: usize = 256;

/// Whether every byte is zero. The inner loop has no branch, so that the compiler vectorises it.
pub fn is_zero(bytes: &[u8]) -> bool {
    // Most pages with content end here, after one cache miss instead of a stride's four.
    if bytes.first_chunk().is_some_and(|first| *first != [0; 16]) {
        return false;
    }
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
