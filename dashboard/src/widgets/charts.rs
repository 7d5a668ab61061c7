//! The charts of a page, with the choice of their period.

use std::collections::BTreeSet;

use askama::Template;
use shoal_api::timestamp::now_ms;

use super::chart::{Chart, Line, TimeAxis, Unit};
use crate::history::{Load, Period, Sample, Subject, Traffic};
use crate::pages::Context;
use crate::snapshot::Service;

#[derive(Template)]
#[template(path = "widgets/charts.html")]
pub(crate) struct Charts<'a> {
    period: Period,
    /// The routes to choose from, and the chosen route.
    routes: &'a [String],
    route: &'a str,
    /// The service whose logs a click on a chart opens.
    service: Option<&'a str>,
    load: Vec<Chart>,
    traffic: Vec<Chart>,
}

impl askama::filters::HtmlSafe for Charts<'_> {}

impl<'a> Charts<'a> {
    /// Marks the deployments of `services`. `live` is the page's own measurement, which completes the last minute.
    pub(crate) async fn new(
        context: &Context<'a>,
        subject: Subject,
        services: &[&'a Service],
        live: Option<Load>,
    ) -> Self {
        let period = Period::ALL.into_iter().find(|period| period.name == context.address.get("period"));
        let period = period.unwrap_or(Period::HOUR);
        let service = if matches!(subject, Subject::Service(_)) { services.first().copied() } else { None };
        let routes = service.map_or_default(|service| service.routes.as_slice());
        let route = routes.iter().find(|route| *route == context.address.get("route"));
        let has_routes = services.iter().any(|service| !service.routes.is_empty());
        let has_traffic = has_routes && !matches!(subject, Subject::Node(_));

        let now_ms = now_ms();
        let history = context.history.clone();
        let subjects = [subject.clone(), route.cloned().map_or(subject, Subject::Route)];
        let reading = tokio::task::spawn_blocking(move || {
            (subjects.map(|subject| history.read(&subject, period, now_ms)), history.deployments())
        });
        let ([mut load, traffic], mut deployments) = reading.await.unwrap_or_default();
        if let Some(last) = load.last_mut() {
            last.load = if period == Period::HOUR { live.or(last.load) } else { last.load.or(live) };
        }

        let names: BTreeSet<&str> = services.iter().map(|service| service.name.as_str()).collect();
        deployments.retain(|deployment| names.contains(deployment.service.as_str()));
        deployments.extend(services.iter().flat_map(|service| service.deployments.clone()));
        let axis = TimeAxis::new(period, now_ms, deployments.iter().collect());

        Self {
            period,
            routes,
            route: route.map_or("", String::as_str),
            service: service.map(|service| service.name.as_str()),
            load: load_charts(&load, service.is_none(), &axis),
            traffic: if has_traffic { traffic_charts(&traffic, &axis) } else { Vec::new() },
        }
    }
}

fn load_charts(samples: &[Sample], has_disk: bool, axis: &TimeAxis) -> Vec<Chart> {
    let mut charts = vec![
        Chart::new("CPU", Unit::Percent, &[load_line("accent", samples, |load| load.cpu)], axis),
        Chart::new("Memory", Unit::Bytes, &[load_line("violet", samples, |load| load.memory_bytes)], axis),
    ];
    if has_disk {
        charts.push(Chart::new("Disk", Unit::Bytes, &[load_line("info", samples, |load| load.disk_bytes)], axis));
    }
    charts
}

fn load_line(tone: &'static str, samples: &[Sample], read: fn(Load) -> f64) -> Line {
    Line { name: "Used", tone, values: samples.iter().map(|sample| sample.load.map(read)).collect() }
}

fn traffic_charts(samples: &[Sample], axis: &TimeAxis) -> Vec<Chart> {
    let requests = traffic_line("Requests", "ok", samples, |traffic| Some(traffic.requests));
    let errors = traffic_line("Failed", "bad", samples, |traffic| {
        (traffic.requests > 0.0).then(|| traffic.errors / traffic.requests)
    });
    let slow = traffic_line("p95", "warn", samples, |traffic| traffic.latency_ms(0.95));
    let median = traffic_line("Median", "info", samples, |traffic| traffic.latency_ms(0.5));

    vec![
        Chart::new("HTTPS requests", Unit::PerSecond, &[requests], axis),
        Chart::new("Errors", Unit::Percent, &[errors], axis),
        Chart::new("Latency", Unit::Milliseconds, &[slow, median], axis),
    ]
}

fn traffic_line(name: &'static str, tone: &'static str, samples: &[Sample], read: fn(Traffic) -> Option<f64>) -> Line {
    Line { name, tone, values: samples.iter().map(|sample| sample.traffic.and_then(read)).collect() }
}
