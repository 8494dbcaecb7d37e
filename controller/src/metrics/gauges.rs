//! Encodes gauges that are computed at each scrape.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet};
use prometheus_client::metrics::MetricType;

/// Name, help text, and how to read the value.
pub(super) type Figure<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

/// Replaces the characters in agent-supplied text that would break a label, because the encoder does not escape them.
pub(super) fn label_value(text: &str) -> String {
    text.replace(['"', '\\', '\n'], "_")
}

/// Encodes one gauge with its series; nothing if there are none.
pub(super) fn gauges<L: EncodeLabelSet>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (L, f64)>,
) -> fmt::Result {
    let mut values = values.into_iter().peekable();
    if values.peek().is_none() {
        return Ok(());
    }
    let mut gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in values {
        gauge.encode_family(&labels)?.encode_gauge(&value)?;
    }
    Ok(())
}
