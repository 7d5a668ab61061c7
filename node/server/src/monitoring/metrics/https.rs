//! The metrics of this node's HTTPS proxy, and of the certificates that it serves.

use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_engine::https::certificates;
use shoal_proxy::LATENCY_BOUNDS_MS;
use shoal_proxy::control::Status;

use super::families::{Families, Value};

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

pub(super) fn add(families: &mut Families, views: &Views, status: &Status) {
    let expiry = families.gauge("https_certificate_expiry_time_seconds", "Expiry time of a host name's certificate.");
    for certificate in certificates::status::list(views, now_ms()).iter().filter(|one| !one.services.is_empty()) {
        if let Some(until_ms) = certificate.until_ms {
            expiry.with([("host", &certificate.name)], Value::from_ms(until_ms));
        }
    }

    families.gauge("https_connections", "Open client connections of the HTTPS proxy.").set(status.connections);

    let requests = families.counter("https_requests", "Requests for a service, by the class of their status.");
    for (service, metrics) in &status.services {
        for (class, count) in STATUS_CLASSES.into_iter().zip(metrics.responses) {
            requests.with([("service", service), ("status", class)], count);
        }
    }

    let retries = families.counter("https_retries", "Attempts to send a request to another task.");
    for (service, metrics) in &status.services {
        retries.with([("service", service)], metrics.retries);
    }

    let latency = families.histogram("https_request_duration_seconds", "Time until the response headers arrived.");
    for (service, metrics) in &status.services {
        let bounds = LATENCY_BOUNDS_MS.iter().map(|ms| *ms as f64 / 1e3).chain([f64::INFINITY]);
        let buckets = bounds.zip(metrics.latency_buckets.iter().copied()).collect();
        latency.with([("service", service)], Value::Histogram { sum: metrics.latency_sum_us as f64 / 1e6, buckets });
    }
}
