//! Exports existing metrics under other names and labels.

use std::fmt;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Metric, Registry};

pub type Labels = Vec<(&'static str, String)>;

/// Adds a metric with these series.
pub fn family<M: Metric + TypedMetric>(
    to: &mut Registry,
    name: &str,
    help: &str,
    series: impl IntoIterator<Item = (Labels, M)>,
) {
    to.register(name, help, Series(Vec::from_iter(series)));
}

/// Existing metrics, each with its labels. The `Family` of `prometheus_client` cannot replace this
/// type, because it only holds metrics that it has created itself.
#[derive(Debug)]
struct Series<M>(Vec<(Labels, M)>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Series<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}
