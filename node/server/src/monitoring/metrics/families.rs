//! Holds the values of one scrape and passes them to the encoder.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

#[derive(Debug, Default)]
pub(super) struct Families(Vec<Family>);

/// One metric with all its series.
#[derive(Debug)]
pub(super) struct Family {
    name: String,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Vec<(&'static str, String)>, Value)>,
}

#[derive(Clone, Debug)]
pub(super) enum Value {
    Integer(u64),
    Float(f64),
    /// The sum of all observations, and the upper bound of each bucket with the number of its own observations.
    Histogram {
        sum: f64,
        buckets: Vec<(f64, u64)>,
    },
}

impl Families {
    /// Adds a gauge. Its name gets the prefix `shoal_`.
    pub(super) fn gauge(&mut self, name: &str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::Gauge)
    }

    /// Adds a counter. Its name gets the prefix `shoal_` and the suffix `_total`.
    pub(super) fn counter(&mut self, name: &str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::Counter)
    }

    /// Adds a histogram. Its name gets the prefix `shoal_`.
    pub(super) fn histogram(&mut self, name: &str, help: &'static str) -> &mut Family {
        self.add(name, help, MetricType::Histogram)
    }

    fn add(&mut self, name: &str, help: &'static str, kind: MetricType) -> &mut Family {
        self.0.push_mut(Family { name: format!("shoal_{name}"), help, kind, series: Vec::new() })
    }
}

impl Family {
    /// Adds the only series of a metric without labels.
    pub(super) fn set(&mut self, value: impl Into<Value>) {
        self.with([], value);
    }

    pub(super) fn with<const N: usize>(
        &mut self,
        labels: [(&'static str, &str); N],
        value: impl Into<Value>,
    ) -> &mut Self {
        self.series.push((labels.map(|(name, value)| (name, value.to_owned())).into(), value.into()));
        self
    }

    fn encode_value(&self, encoder: &mut MetricEncoder<'_>, value: &Value) -> fmt::Result {
        match (self.kind, value) {
            (MetricType::Counter, Value::Integer(value)) => encoder.encode_counter::<NoLabelSet, _, u64>(value, None),
            (MetricType::Counter, Value::Float(value)) => encoder.encode_counter::<NoLabelSet, _, u64>(value, None),
            // The encoder rejects a gauge that does not fit into an `i64`.
            (_, Value::Integer(value)) => encoder.encode_gauge(&i64::try_from(*value).unwrap_or(i64::MAX)),
            (_, Value::Float(value)) => encoder.encode_gauge(value),
            (_, Value::Histogram { sum, buckets }) => {
                let count = buckets.iter().map(|(_, count)| count).sum();
                encoder.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)
            }
        }
    }
}

impl Collector for Families {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in &self.0 {
            let mut metric = encoder.encode_descriptor(&family.name, family.help, None, family.kind)?;
            for (labels, value) in &family.series {
                if labels.is_empty() {
                    family.encode_value(&mut metric, value)?;
                } else {
                    family.encode_value(&mut metric.encode_family(labels)?, value)?;
                }
            }
        }
        Ok(())
    }
}

impl Value {
    /// Converts milliseconds to seconds.
    pub(super) fn from_ms(ms: u64) -> Self {
        Self::Float(ms as f64 / 1e3)
    }

    /// Converts nanoseconds to seconds, or billionths of a CPU to CPUs.
    pub(super) fn from_nanos(nanos: u64) -> Self {
        Self::Float(nanos as f64 / 1e9)
    }
}

impl From<u64> for Value {
    fn from(value: u64) -> Self {
        Self::Integer(value)
    }
}

impl From<usize> for Value {
    fn from(value: usize) -> Self {
        Self::Integer(value as u64)
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Integer(value.into())
    }
}
