//! The options of a service, prepared for its requests.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

use crate::passwords::Passwords;
use crate::routing::Networks;
use crate::table::Options;

pub(crate) struct Policy {
    pub(crate) service: String,
    pub(crate) options: Options,
    pub(crate) load_balancers: Networks,
    pub(crate) passwords: Option<Passwords>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Policy {
    pub(crate) fn new(service: &str, options: &Options) -> Self {
        // The rules for labels are stricter than these parsers.
        let headers = options.headers.iter().filter_map(|(name, value)| name.parse().ok().zip(value.parse().ok()));
        Self {
            service: service.to_owned(),
            options: options.clone(),
            load_balancers: Networks::parse(&options.load_balancers),
            passwords: options.users.clone().map(Passwords::new),
            headers: headers.collect(),
        }
    }

    pub(crate) fn set_headers(&self, response: &mut HeaderMap) {
        for (name, value) in &self.headers {
            if value.is_empty() {
                response.remove(name);
            } else {
                response.insert(name, value.clone());
            }
        }
    }
}
