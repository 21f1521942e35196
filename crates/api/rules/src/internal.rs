//! Renders values as upstream's validation errors print them: as its internal Go types, with Go field names and every
//! field present.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use coracle_api_meta::{FieldError, Map, ObjectExt, Value};
use coracle_api_schema::model::{Field, StructType};
use coracle_api_schema::{ScalarKind, Type, TypeId, builtin};

/// Pairs of JSON name and Go name, where the Go name is not just the capitalized JSON name. `Type.name` takes
/// precedence over `name`.
const GO_NAMES: &str = "$ref=Ref $schema=Schema apiGroup=APIGroup apiGroups=APIGroups apiVersion=APIVersion apiVersions=APIVersions \
    awsElasticBlockStore=AWSElasticBlockStore bool=BoolValue bools=BoolValues caBundle=CABundle cel=CEL \
    cephfs=CephFS chapAuthDiscovery=DiscoveryCHAPAuth chapAuthSession=SessionCHAPAuth cidr=CIDR cidrs=CIDRs csi=CSI \
    diskURI=DataDiskURI dnsConfig=DNSConfig dnsPolicy=DNSPolicy fc=FC fsGroup=FSGroup \
    fsGroupChangePolicy=FSGroupChangePolicy fsType=FSType gcePersistentDisk=GCEPersistentDisk \
    GlusterfsPersistentVolumeSource.endpoints=EndpointsName GlusterfsVolumeSource.endpoints=EndpointsName \
    gmsaCredentialSpec=GMSACredentialSpec gmsaCredentialSpecName=GMSACredentialSpecName grpc=GRPC http=HTTP \
    httpGet=HTTPGet httpHeaders=HTTPHeaders id=ID int=IntValue ints=IntValues ip=IP ipBlock=IPBlock ips=IPs iqn=IQN \
    iscsi=ISCSI iscsiInterface=ISCSIInterface nfs=NFS os=OS pdName=PDName rbd=RBD \
    RBDPersistentVolumeSource.image=RBDImage RBDPersistentVolumeSource.monitors=CephMonitors \
    RBDPersistentVolumeSource.pool=RBDPool RBDPersistentVolumeSource.user=RadosUser RBDVolumeSource.image=RBDImage \
    RBDVolumeSource.monitors=CephMonitors RBDVolumeSource.pool=RBDPool RBDVolumeSource.user=RadosUser \
    seLinuxChangePolicy=SELinuxChangePolicy seLinuxOptions=SELinuxOptions sslEnabled=SSLEnabled storageos=StorageOS \
    string=StringValue strings=StringValues tcpSocket=TCPSocket tty=TTY uid=UID url=URL \
    DeviceAttribute.version=VersionValue DeviceAttribute.versions=VersionValues wwids=WWIDs \
    x-kubernetes-embedded-resource=XEmbeddedResource x-kubernetes-int-or-string=XIntOrString \
    x-kubernetes-list-map-keys=XListMapKeys x-kubernetes-list-type=XListType x-kubernetes-map-type=XMapType \
    x-kubernetes-preserve-unknown-fields=XPreserveUnknownFields x-kubernetes-validations=XValidations";

/// Fields that are pointers in the versioned type and plain values in the internal type.
const NON_POINTER_FIELDS: [(&str, &str); 5] = [
    ("RollingUpdateDaemonSet", "maxSurge"),
    ("RollingUpdateDaemonSet", "maxUnavailable"),
    ("RollingUpdateDeployment", "maxSurge"),
    ("RollingUpdateDeployment", "maxUnavailable"),
    ("RollingUpdateStatefulSetStrategy", "partition"),
];

/// Field lists of internal types that reorder fields, omit some, or include fields of the enclosing type.
const FIELD_ORDER: [(&str, &str); 5] = [
    (
        "JSONSchemaProps",
        "id $schema $ref description type nullable format title default maximum exclusiveMaximum minimum \
         exclusiveMinimum maxLength minLength pattern maxItems minItems uniqueItems multipleOf enum maxProperties \
         minProperties required items allOf oneOf anyOf not properties additionalProperties patternProperties \
         dependencies additionalItems definitions externalDocs example x-kubernetes-preserve-unknown-fields \
         x-kubernetes-embedded-resource x-kubernetes-int-or-string x-kubernetes-list-map-keys x-kubernetes-list-type \
         x-kubernetes-map-type x-kubernetes-validations",
    ),
    (
        "PodSpec",
        "volumes initContainers containers ephemeralContainers restartPolicy terminationGracePeriodSeconds \
         activeDeadlineSeconds dnsPolicy nodeSelector serviceAccountName automountServiceAccountToken nodeName \
         securityContext imagePullSecrets hostname subdomain setHostnameAsFQDN affinity schedulerName tolerations \
         hostAliases priorityClassName priority preemptionPolicy dnsConfig readinessGates runtimeClassName overhead \
         enableServiceLinks topologySpreadConstraints os schedulingGates resourceClaims resources hostnameOverride \
         schedulingGroup",
    ),
    (
        "PodSecurityContext",
        "hostNetwork hostPID hostIPC shareProcessNamespace hostUsers seLinuxOptions windowsOptions runAsUser runAsGroup \
         runAsNonRoot supplementalGroups supplementalGroupsPolicy fsGroup fsGroupChangePolicy sysctls seccompProfile \
         appArmorProfile seLinuxChangePolicy",
    ),
    (
        "Volume",
        "name hostPath emptyDir gcePersistentDisk awsElasticBlockStore gitRepo secret nfs iscsi glusterfs \
         persistentVolumeClaim rbd quobyte flexVolume cinder cephfs flocker downwardAPI fc azureFile configMap \
         vsphereVolume azureDisk photonPersistentDisk projected portworxVolume scaleIO storageos csi ephemeral image",
    ),
    (
        "PersistentVolumeSpec",
        "capacity gcePersistentDisk awsElasticBlockStore hostPath glusterfs nfs rbd quobyte iscsi flexVolume cinder \
         cephfs fc flocker azureFile vsphereVolume azureDisk photonPersistentDisk portworxVolume scaleIO local \
         storageos csi accessModes claimRef persistentVolumeReclaimPolicy storageClassName mountOptions volumeMode \
         nodeAffinity volumeAttributesClassName",
    ),
];

/// Converts the values in an object's validation errors to their internal form.
pub(crate) fn convert_error_values(object: &Value, errors: &mut [FieldError]) {
    let Some(root) = object.gvk().and_then(|gvk| builtin().kind(&gvk)) else { return };
    for error in errors {
        let is_missing = error.value == "";
        if !(is_missing || error.value.is_object() || error.value.is_array()) {
            continue;
        }
        let Some(info) = FieldInfo::find(root, object, error.path.as_str()) else { continue };
        if !is_missing {
            error.value = internal(info.ty, &error.value);
        } else if info.value.is_none_or(Value::is_null) && info.is_nullable() {
            error.value = Value::Null;
        }
    }
}

/// The type and value at a field path such as `spec.containers[0].securityContext`.
struct FieldInfo<'v> {
    ty: TypeId,
    pointer: bool,
    value: Option<&'v Value>,
}

impl<'v> FieldInfo<'v> {
    fn find(root: TypeId, object: &'v Value, path: &str) -> Option<Self> {
        let start = Self { ty: root, pointer: false, value: Some(object) };
        path.split(['.', '[']).try_fold(start, |at, step| {
            let key = step.strip_suffix(']');
            match (builtin().get(at.ty), key) {
                (Type::List(list), Some(index)) => {
                    let value = at.value.and_then(|value| value.get(index.parse::<usize>().ok()?));
                    Some(Self { ty: list.item, pointer: false, value })
                }
                (Type::Map(map), _) => {
                    let value = at.value.and_then(|value| value.get(key.unwrap_or(step)));
                    Some(Self { ty: map.value, pointer: false, value })
                }
                (Type::Struct(struct_type), None) => {
                    let field = struct_type.field(step)?;
                    let value = at.value.and_then(|value| value.get(step));
                    Some(Self { ty: field.ty, pointer: field.pointer, value })
                }
                _ => None,
            }
        })
    }

    fn is_nullable(&self) -> bool {
        self.pointer || matches!(builtin().get(self.ty), Type::List(_) | Type::Map(_))
    }
}

/// Returns the internal form of a value of the named type, such as `core.v1.Taint`.
pub(crate) fn to_internal(name: &str, value: &Value) -> Value {
    let ty = builtin().named(&format!("io.k8s.api.{name}"));
    ty.map_or_else(|| value.clone(), |ty| internal(ty, value))
}

fn internal(ty: TypeId, value: &Value) -> Value {
    match (builtin().get(ty), value) {
        (Type::List(list), Value::Array(items)) => items.iter().map(|item| internal(list.item, item)).collect(),
        // An error about an element is sometimes reported at the path of the list.
        (Type::List(list), Value::Object(_)) => internal(list.item, value),
        // Some errors carry a value whose type differs from that of their path.
        (Type::Scalar(_), _) => value.clone(),
        (Type::Struct(_), Value::Object(fields)) if is_internal(fields) => value.clone(),
        (Type::Struct(struct_type), Value::Object(fields)) if is_meta_type(struct_type) => {
            let present = struct_type.fields.iter().filter_map(|field| Some((field, fields.get(&field.name)?)));
            let present = present.filter(|(_, value)| !value.is_null());
            Value::Object(present.map(|(field, value)| (field.name.clone(), internal(field.ty, value))).collect())
        }
        (Type::Struct(struct_type), Value::Object(fields)) => Value::Object(internal_struct(struct_type, fields)),
        (ty, Value::Object(fields)) => {
            let value_type = if let Type::Map(map) = ty { Some(map.value) } else { None };
            let mut sorted: Vec<_> = fields.iter().collect();
            sorted.sort_by_key(|(key, _)| *key);
            let convert = |value: &Value| value_type.map_or_else(|| value.clone(), |ty| internal(ty, value));
            Value::Object(sorted.into_iter().map(|(key, value)| (key.clone(), convert(value))).collect())
        }
        _ => value.clone(),
    }
}

/// Returns true if the fields are already converted: JSON names start with a lowercase letter.
fn is_internal(fields: &Map) -> bool {
    fields.keys().next().is_some_and(|name| name.starts_with(|first: char| first.is_ascii_uppercase()))
}

/// Returns true for `metav1` types, which have no internal form.
fn is_meta_type(ty: &StructType) -> bool {
    ty.name.starts_with("io.k8s.apimachinery.")
}

fn internal_struct(ty: &StructType, fields: &Map) -> Map {
    let name = ty.name.rsplit('.').next().unwrap_or_default();
    let mut converted = Map::new();
    for field in fields_of(ty, name) {
        let value = match (name, field.name.as_str()) {
            ("PodSpec", "securityContext") => Some(security_context(fields)),
            (_, field_name) => fields.get(field_name).filter(|value| !value.is_null()).cloned(),
        };
        match value.map_or_else(|| zero_value(name, field), |value| internal(field.ty, &value)) {
            // An embedded struct: its fields are inlined.
            Value::Object(metadata) if field.name == "metadata" => converted.extend(metadata),
            value => drop(converted.insert(go_name(name, &field.name), value)),
        }
    }
    converted
}

fn fields_of<'t>(ty: &'t StructType, name: &str) -> Vec<&'t Field> {
    let Some((_, order)) = FIELD_ORDER.iter().find(|(type_name, _)| *type_name == name) else {
        return ty.fields.iter().collect();
    };
    let pod = builtin().named("io.k8s.api.core.v1.PodSpec").and_then(|id| builtin().as_struct(id));
    order.split(' ').filter_map(|field| ty.field(field).or_else(|| pod?.field(field))).collect()
}

/// Returns the pod security context with the fields that the internal type has there and the versioned type has in the
/// pod spec.
fn security_context(spec: &Map) -> Value {
    let mut context = spec.get("securityContext").and_then(Value::as_object).cloned().unwrap_or_default();
    for field in ["hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace", "hostUsers"] {
        context.extend(spec.get(field).map(|value| (field.to_owned(), value.clone())));
    }
    Value::Object(context)
}

/// Returns the Go zero value of a field.
fn zero_value(owner: &str, field: &Field) -> Value {
    match builtin().get(field.ty) {
        _ if field.pointer && !NON_POINTER_FIELDS.contains(&(owner, field.name.as_str())) => Value::Null,
        Type::Struct(_) => internal(field.ty, &Value::Object(Map::new())),
        Type::Scalar(ScalarKind::String) => "".into(),
        Type::Scalar(ScalarKind::Boolean) => false.into(),
        Type::Scalar(ScalarKind::Quantity) => "0".into(),
        Type::Scalar(
            ScalarKind::Int32 | ScalarKind::Int64 | ScalarKind::Integer | ScalarKind::Double | ScalarKind::IntOrString,
        ) => 0.into(),
        _ => Value::Null,
    }
}

fn go_name(owner: &str, field: &str) -> String {
    static EXCEPTIONS: LazyLock<BTreeMap<(&str, &str), &str>> = LazyLock::new(|| {
        let names = GO_NAMES.split(' ').filter_map(|name| name.split_once('='));
        names.map(|(json_name, go)| (json_name.split_once('.').unwrap_or(("", json_name)), go)).collect()
    });
    if let Some(go) = EXCEPTIONS.get(&(owner, field)).or_else(|| EXCEPTIONS.get(&("", field))) {
        return (*go).to_owned();
    }
    let mut name = field.to_owned();
    if let Some(first) = name.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn renders_all_fields_with_go_names() {
        let port = json!({"port": 80, "protocol": "TCP"});
        let expected = r#"{"Name":"","Protocol":"TCP","AppProtocol":null,"Port":80,"TargetPort":0,"NodePort":0}"#;
        assert_eq!(to_internal("core.v1.ServicePort", &port).to_string(), expected);
        let spec = to_internal("core.v1.PodSpec", &json!({"hostNetwork": true, "containers": [{"name": "a"}]}));
        assert_eq!(spec["SecurityContext"]["HostNetwork"], json!(true));
        assert_eq!(spec["Containers"][0]["TTY"], json!(false));
        let template = to_internal("core.v1.PodTemplateSpec", &json!({"metadata": {"labels": {"b": "1", "a": "2"}}}));
        assert!(
            template.to_string().starts_with(r#"{"labels":{"a":"2","b":"1"},"Spec":{"Volumes":null,"#),
            "{template}"
        );
    }
}
