//! Pagination. A page token holds the key of the previous page's last item, so concurrent insertions and deletions do
//! not cause other items to be repeated or skipped.

use axum::Json;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa::openapi::{Array, ArrayBuilder, Ref};

use super::error::RestError;
use super::request::Answer;

/// Default and maximum number of items per page.
const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: u64 = 1_000;

/// One page of a list.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Page<T> {
    #[schema(schema_with = items_schema::<T>)]
    pub(super) items: Vec<T>,
    /// Value to pass as `page_token` for the next page; null if this is the last page.
    pub(super) next_page: Option<String>,
}

/// Refers to the schema of the items by name. utoipa would inline a type parameter, and generators would then make a
/// second class for each listed type.
fn items_schema<T: ToSchema>() -> Array {
    ArrayBuilder::new()
        .items(Ref::from_schema_name(T::name()))
        .description(Some("Items of this page, in the order of the list."))
        .build()
}

/// The pagination parameters of a list request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part<'a> {
    /// The list's name, which is embedded in its page tokens.
    pub(super) list: &'static str,
    pub(super) limit: Option<u64>,
    pub(super) page_token: Option<&'a str>,
}

impl Part<'_> {
    /// The validated page size.
    pub(super) fn limit(&self) -> Result<usize, RestError> {
        match self.limit {
            None => Ok(LIMIT_DEFAULT),
            Some(limit @ 1..=LIMIT_MAX) => Ok(usize::try_from(limit).unwrap_or(LIMIT_DEFAULT)),
            Some(limit) => {
                let message = format!("limit must be between 1 and {LIMIT_MAX}, got {limit}");
                Err(RestError::invalid("limit", message))
            }
        }
    }

    /// The page size plus one. The extra item shows whether there is a next page.
    pub(super) fn limit_with_next(&self) -> Result<u32, RestError> {
        Ok(u32::try_from(self.limit()? + 1).unwrap_or(u32::MAX))
    }

    /// The key after which the page begins.
    pub(super) fn after(&self) -> Result<Option<String>, RestError> {
        let Some(token) = self.page_token else {
            return Ok(None);
        };
        let bytes = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
        let text = String::from_utf8(bytes).unwrap_or_default();
        let key = text
            .strip_prefix(self.list)
            .and_then(|rest| rest.strip_prefix(' '));
        key.map(|key| Some(key.to_owned())).ok_or_else(|| {
            let message = "invalid page_token, expected next_page of the page before, of the same list";
            RestError::invalid("page_token", message)
        })
    }

    /// The token of the page that follows the item with the key `last`.
    pub(super) fn token(&self, last: &str) -> String {
        URL_SAFE_NO_PAD.encode(format!("{} {last}", self.list))
    }

    /// Answers with the requested page of `all`, which must be sorted by `key`.
    pub(super) fn answer<T, V: From<T>>(&self, all: Vec<T>, key: impl Fn(&T) -> String) -> Answer<Page<V>> {
        self.of(all, key, V::from).map(Json)
    }

    /// Returns the requested page of `all`, which must be sorted by `key`. Only the page's items are passed to `view`.
    pub(super) fn of<T, V>(
        &self,
        mut all: Vec<T>,
        key: impl Fn(&T) -> String,
        view: impl FnMut(T) -> V,
    ) -> Result<Page<V>, RestError> {
        let limit = self.limit()?;
        let from = match self.after()? {
            None => 0,
            Some(last) => all.partition_point(|item| key(item) <= last),
        };
        let items = all.split_off(from);
        let has_more = items.len() > limit;
        let next_page = has_more.then(|| self.token(&key(&items[limit - 1])));
        Ok(Page {
            items: items.into_iter().take(limit).map(view).collect(),
            next_page,
        })
    }
}

/// The number in an id like `m12`.
pub(super) fn number_in(id: &str) -> u64 {
    id.trim_start_matches(|letter: char| !letter.is_ascii_digit())
        .parse()
        .unwrap_or_default()
}

/// A string key that sorts numbers in descending order.
pub(super) fn descending(number: u64) -> String {
    format!("{:020}", u64::MAX - number)
}

/// A string key that sorts numbers in ascending order.
pub(super) fn ascending(number: u64) -> String {
    format!("{number:020}")
}

/// The parameters that all lists have.
pub(super) trait ListQuery {
    /// The pagination parameters.
    fn part(&self) -> Part<'_>;

    /// Whether this controller may answer from its own state.
    fn allow_stale(&self) -> bool;
}

/// Defines the query struct of a list route, with the given fields and the common [`ListQuery`] parameters.
macro_rules! list_query {
    ($(#[$meta:meta])* $query:ident of $list:literal { $($(#[$field_meta:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
        #[serde(deny_unknown_fields)]
        #[into_params(parameter_in = Query)]
        pub(super) struct $query {
            $($(#[$field_meta])* $field: $type,)*
            /// Maximum number of items in a page, 1 to 1000. Default: 100.
            #[serde(default, deserialize_with = "crate::rest::request::number")]
            #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
            limit: Option<u64>,
            /// Value of `next_page` from the previous page.
            page_token: Option<String>,
            /// Include every change accepted before this request. Otherwise the list may lag slightly.
            #[serde(default)]
            #[param(required = false)]
            consistent: bool,
        }

        impl $crate::rest::list::ListQuery for $query {
            fn part(&self) -> $crate::rest::list::Part<'_> {
                $crate::rest::list::Part {
                    list: $list,
                    limit: self.limit,
                    page_token: self.page_token.as_deref(),
                }
            }

            fn allow_stale(&self) -> bool {
                !self.consistent
            }
        }
    };
}
pub(super) use list_query;

#[cfg(test)]
mod tests {
    use super::*;

    fn part(limit: u64, page_token: Option<&str>) -> Part<'_> {
        Part {
            list: "vms",
            limit: Some(limit),
            page_token,
        }
    }

    fn page(limit: u64, token: Option<&str>, names: &[&str]) -> Result<Page<String>, RestError> {
        let all = names.iter().map(ToString::to_string).collect();
        part(limit, token).of(all, String::clone, |name: String| name)
    }

    #[test]
    fn pagination_continues_after_a_deleted_item() {
        let first = page(2, None, &["a", "b", "c"]).unwrap();
        assert_eq!(first.items, ["a", "b"]);
        let token = first.next_page.unwrap();
        let second = page(2, Some(&token), &["a", "aa", "c"]).unwrap();
        assert_eq!((second.items, second.next_page), (vec!["c".to_owned()], None));
    }

    #[test]
    fn a_wrong_token_or_limit_is_refused() {
        let of_others = Part {
            list: "hosts",
            ..part(1, None)
        }
        .token("a");
        for token in ["", "x", "dm1zIGE=", of_others.as_str()] {
            assert!(page(2, Some(token), &["a"]).is_err(), "{token:?}");
        }
        assert!(page(0, None, &[]).is_err());
        assert!(page(1_001, None, &[]).is_err());
    }

    #[test]
    fn numeric_keys_sort_numerically() {
        assert!(descending(10) < descending(9));
        assert!(ascending(9) < ascending(10));
    }
}
