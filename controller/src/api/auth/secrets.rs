//! Secrets of new tokens. The receiving controller generates them, so that a retry at the leader has the same secret.

use drover_state::access::new_secret;

/// Makes a secret if the request has none.
pub(crate) fn ensure(secret: &mut String) {
    if !secret.is_empty() {
        return;
    }
    let mut random = [0; 32];
    getrandom::fill(&mut random).expect("the kernel has random numbers since it booted");
    *secret = new_secret(random);
}
