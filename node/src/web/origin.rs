//! Refuses what a foreign website can make a browser send. Such a request comes from inside the network, and
//! with the user's certificate.

use tonic::codegen::http::{Method, StatusCode, request::Parts, uri::Authority};

use super::answer::HttpError;
use crate::{
    config::Config,
    net::ConnectionInfo,
    ui::host::{self, BrowserHeaders},
};

/// What a form can post. Older browsers do not say whose form it is.
const FORMS: [&str; 3] = [
    "application/x-www-form-urlencoded",
    "multipart/form-data",
    "text/plain",
];

pub(super) fn check(config: &Config, head: &Parts) -> Result<(), HttpError> {
    let said = |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let sender = BrowserHeaders {
        host: head
            .uri
            .authority()
            .map(Authority::as_str)
            .or_else(|| said("host")),
        origin: said("origin"),
        fetch_site: said("sec-fetch-site"),
    };
    let refuse = |reason, message: String| Err(HttpError::new(StatusCode::FORBIDDEN, reason, message));
    // With TLS the browser has checked the name against this node's certificate.
    let tls = ConnectionInfo::of(&head.extensions)
        .other
        .is_some_and(|other| other.is_tls());
    if let Some(name) = sender.host.map(host::name_of).filter(|_| !tls) {
        // Names of services and containers, which nobody can register.
        let is_private = !name.contains('.') || name.ends_with(".internal");
        let known = config.ui.hosts.iter().chain([&config.advertise_host]);
        if !is_private && !host::is_known(&name, known.map(String::as_str)) {
            let message = format!(
                "without TLS this node does not answer as {name:?}, a name that a website could have; use its \
                 address or a name that ends with .svc, or add the name to `ui.hosts` in the configuration"
            );
            return refuse("UNKNOWN_HOST", message);
        }
    }
    if !sender.is_own_page()
        || sender
            .fetch_site
            .is_some_and(|site| !matches!(site, "same-origin" | "none"))
    {
        let message = "pages of other sites may not use this store; serve it below your own site, by a proxy";
        return refuse("FOREIGN_SITE", message.to_owned());
    }
    let kind = said("content-type").unwrap_or_default().to_ascii_lowercase();
    let is_form = head.method == Method::POST && FORMS.iter().any(|form| kind.starts_with(form));
    if is_form && sender.origin.is_none() && said("authorization").is_none() {
        let message = "a form of any website could send this; POST without a body and without a Content-Type, \
                       or store a value with PUT";
        return refuse("FOREIGN_SITE", message.to_owned());
    }
    Ok(())
}
