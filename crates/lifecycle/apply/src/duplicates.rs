//! Finds the objects that several files define. The file that was read last wins, which is rarely intended.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use coracle_api_meta::{ObjectExt as _, Value};

/// The files that define each object.
#[derive(Default)]
pub(crate) struct Definitions(BTreeMap<String, BTreeSet<PathBuf>>);

impl Definitions {
    /// Records that `file` defines `object`. Returns another file that defines it too.
    pub fn add(&mut self, file: &Path, object: &Value) -> Option<&PathBuf> {
        let gvk = object.gvk().filter(|_| !object.name().is_empty())?;
        let namespace = Some(object.namespace()).filter(|name| !name.is_empty()).unwrap_or("default");

        let files = self.0.entry(format!("{}/{}/{namespace}/{}", gvk.group, gvk.kind, object.name())).or_default();
        files.insert(file.to_owned());
        files.iter().find(|other| *other != file)
    }

    /// Forgets the files that `stays` rejects.
    pub fn retain(&mut self, stays: impl Fn(&PathBuf) -> bool) {
        self.0.retain(|_, files| {
            files.retain(&stays);
            !files.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn names_the_other_file_that_still_defines_an_object() {
        let map = |namespace: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "namespace": namespace}});
        let mut definitions = Definitions::default();
        assert_eq!(definitions.add(Path::new("dev.yaml"), &map("")), None);
        assert_eq!(definitions.add(Path::new("shop.yaml"), &map("shop")), None);
        assert_eq!(definitions.add(Path::new("prod.yaml"), &map("default")), Some(&PathBuf::from("dev.yaml")));

        definitions.retain(|file| !file.ends_with("dev.yaml"));
        assert_eq!(definitions.add(Path::new("prod.yaml"), &map("default")), None);
    }
}
