//! Splits lists that are too large for one entry or message.

/// Groups items in order, up to `bytes_max` per group; a larger item forms its own group.
pub(crate) fn pieces<T>(all: Vec<T>, bytes_max: usize, bytes_of: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut pieces, mut bytes): (Vec<Vec<T>>, usize) = (Vec::new(), 0);
    for one in all {
        let more = bytes_of(&one);
        match pieces.last_mut() {
            Some(last) if bytes + more <= bytes_max => {
                bytes += more;
                last.push(one);
            }
            _ => {
                bytes = more;
                pieces.push(vec![one]);
            }
        }
    }
    pieces
}
