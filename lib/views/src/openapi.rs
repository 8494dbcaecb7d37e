//! What the views' schemas in an OpenAPI document cannot learn from their types.

use utoipa::openapi::{OpenApi, RefOr, Schema};

/// Says of every view in `api` that it has all its keys. A missing thing is `null`, but utoipa takes an `Option` for a
/// key that may be absent too, which clients made from the document would have to ask for.
pub fn require_all_keys(api: &mut OpenApi) {
    let schemas = api.components.iter_mut().flat_map(|parts| &mut parts.schemas);
    for (_, schema) in schemas.filter(|(name, _)| name.ends_with("View")) {
        if let RefOr::T(Schema::Object(view)) = schema {
            view.required = view.properties.keys().cloned().collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use drover_proto::v1;
    use serde::Serialize;
    use utoipa::ToSchema;
    use utoipa::openapi::{ComponentsBuilder, OpenApiBuilder};

    use super::*;
    use crate::{CephDaemonView, ClusterView, HostView, MigrationView, VmView};

    fn check<T: ToSchema + Serialize>(view: &T) {
        let components = ComponentsBuilder::new().schema_from::<T>().build();
        let mut api = OpenApiBuilder::new().components(Some(components)).build();
        require_all_keys(&mut api);
        let schemas = api.components.unwrap().schemas;
        let Some(RefOr::T(Schema::Object(schema))) = schemas.get(&*T::name()) else {
            panic!("the schema of {} is no object", T::name());
        };
        let required: BTreeSet<&str> = schema.required.iter().map(String::as_str).collect();
        let json = serde_json::to_value(view).unwrap();
        let keys = json.as_object().unwrap().keys().map(String::as_str);
        assert_eq!(required, keys.collect(), "{}", T::name());
    }

    #[test]
    fn a_schema_requires_all_keys_that_the_json_has_even_where_nothing_is_known() {
        check(&CephDaemonView::from(v1::CephDaemon::default()));
        check(&ClusterView::from(v1::Cluster::default()));
        check(&HostView::from(v1::Host::default()));
        check(&MigrationView::from(v1::Migration::default()));
        check(&VmView::from(v1::Vm::default()));
    }
}
