//! Region names, and the list of the regions that share a database.

use std::{collections::BTreeSet, fmt, sync::Arc};

/// Maximum number of regions that share a database.
pub const REGIONS_MAX: usize = 5;
/// Maximum length of a region's name, which is part of the names of files and Kubernetes objects.
pub const REGION_NAME_BYTES_MAX: usize = 30;

/// A region's name: a DNS label of at most [`REGION_NAME_BYTES_MAX`] characters. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionName(Arc<str>);

/// The names of all regions of a database, and which of them is this cluster's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionNames {
    own: RegionName,
    all: BTreeSet<RegionName>,
}

/// The reason why a region name or list is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegionListError {
    #[error(
        "the region name {0:?} must have 1 to {REGION_NAME_BYTES_MAX} characters of a-z, 0-9 and '-', and must \
         not start or end with '-'"
    )]
    Name(String),
    #[error("the region {0} is listed twice")]
    Duplicate(RegionName),
    #[error("at most {REGIONS_MAX} regions may be listed")]
    TooMany,
    #[error("the list of regions must include this cluster's own region, {0}")]
    OwnMissing(RegionName),
}

impl RegionName {
    /// Validates `name` and creates a region name.
    pub fn new(name: impl Into<String>) -> Result<Self, RegionListError> {
        let name = name.into();
        let is_valid = (1..=REGION_NAME_BYTES_MAX).contains(&name.len())
            && name
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && !name.starts_with('-')
            && !name.ends_with('-');
        if is_valid {
            Ok(Self(name.into()))
        } else {
            Err(RegionListError::Name(name))
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RegionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl RegionNames {
    /// Validates a list. A list with only the own name is valid, so that the last other region can be removed.
    pub fn new<'a>(own: &str, all: impl IntoIterator<Item = &'a str>) -> Result<Self, RegionListError> {
        let (own, mut names) = (RegionName::new(own)?, BTreeSet::new());
        for name in all {
            if let Some(duplicate) = names.replace(RegionName::new(name)?) {
                return Err(RegionListError::Duplicate(duplicate));
            }
            if names.len() > REGIONS_MAX {
                return Err(RegionListError::TooMany);
            }
        }
        if !names.contains(&own) {
            return Err(RegionListError::OwnMissing(own));
        }
        Ok(Self { own, all: names })
    }

    /// Returns the name of this cluster's region.
    pub fn own(&self) -> &RegionName {
        &self.own
    }

    /// Returns all names, including the own name.
    pub fn all(&self) -> &BTreeSet<RegionName> {
        &self.all
    }

    /// Returns the names of the other regions in ascending order.
    pub fn others(&self) -> impl Iterator<Item = &RegionName> {
        self.all.iter().filter(|name| **name != self.own)
    }

    /// Returns true if no other region is listed.
    pub fn is_alone(&self) -> bool {
        self.all.len() == 1
    }
}

impl fmt::Display for RegionNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.all.iter().map(RegionName::as_str).collect();
        write!(f, "[{}]", names.join(", "))
    }
}
