//! Expressions: values, types, errors and costs.

use std::{collections::BTreeMap, sync::Arc};

use coracle_api_cel::{CALL_COST_MAX, Env, EvalError, Meter, ObjectType, REQUEST_BYTES_MAX, Ty, Val, compile};
use coracle_json::{Value, json};
use proptest::prelude::*;

#[derive(Debug)]
struct Shape(BTreeMap<&'static str, Ty>);

impl ObjectType for Shape {
    fn name(&self) -> &str {
        "object"
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.0.get(name).cloned()
    }
}

fn shape(fields: &[(&'static str, Ty)]) -> Ty {
    Ty::Object(Arc::new(Shape(fields.iter().cloned().collect())))
}

fn value(source: &str, object: &Value) -> Result<Value, String> {
    let env = Env::default().with("self", Ty::Dyn);
    let program = compile(source, &env).map_err(|error| error.to_string())?;
    let mut meter = Meter::new(CALL_COST_MAX);
    let value =
        program.eval(&[("self", Val::from_json(object, &Ty::Dyn))], &mut meter).map_err(|error| error.to_string())?;
    Ok(value.to_json().unwrap_or_else(|| json!(format!("{value:?}"))))
}

#[test]
fn evaluates_expressions() {
    let object = json!({ "a": 1, "list": [3, 1, 2], "map": { "k": "v", "x-y": true }, "s": "héllo", "n": null });
    for (source, expected) in [
        ("{} == {} && {} != {'a': 1} && [{}, {}].size() == 2 && (true ? {} : {}).size() == 0", json!(true)),
        ("1 + 2 * 3 - -4", json!(11)),
        ("self.a == 1 && !(self.a != 1)", json!(true)),
        ("self.list.map(x, x * 2)", json!([6, 2, 4])),
        ("self.list.filter(x, x > 1).size()", json!(2)),
        ("self.list.all(x, x > 0) && self.list.exists(x, x == 3) && self.list.exists_one(x, x == 2)", json!(true)),
        ("self.list.map(x, x > 1, x)", json!([3, 2])),
        ("self.map.all(k, k in ['k', 'x-y'])", json!(true)),
        ("self.map.exists(k, v, k == 'k' && v == 'v')", json!(true)),
        ("self.map.transformMap(k, v, k == 'k', v + '!')", json!({ "k": "v!" })),
        ("self.map.transformList(k, v, k)", json!(["k", "x-y"])),
        ("has(self.map.k) && !has(self.map.z) && self.map.x__dash__y", json!(true)),
        ("has(dyn(null).data)", json!(false)),
        ("self.map['x-y']", json!(true)),
        ("self.?map.?nope.orValue('none')", json!("none")),
        ("self.map[?'k'].optMap(x, x + x).orValue('')", json!("vv")),
        ("optional.none().hasValue() ? 1 : 2", json!(2)),
        ("[1, ?optional.of(2), ?optional.none()]", json!([1, 2])),
        ("{'a': 1, ?'b': optional.none()}", json!({ "a": 1 })),
        ("size(self.s) + size('ab') + self.list.size()", json!(10)),
        ("'abc'.substring(1) + 'x'.upperAscii() + ' y '.trim()", json!("bcXy")),
        ("'a,b,c'.split(',').join('-')", json!("a-b-c")),
        ("['ab'.indexOf('b', 9), 'ab'.lastIndexOf('b', 2), 'ab'.indexOf('', 9)]", json!([-1, -1, 9])),
        ("'hello'.indexOf('l') + 'hello'.lastIndexOf('l')", json!(5)),
        ("'%s is %d and %.2f'.format(['x', 3, 1.5])", json!("x is 3 and 1.50")),
        ("'abc'.matches('^a.c$') && 'abc'.contains('b') && 'abc'.startsWith('ab') && 'abc'.endsWith('c')", json!(true)),
        ("'abc 123'.find('[0-9]+') + string('a1b2'.findAll('[0-9]').size())", json!("1232")),
        ("self.list.isSorted() || self.list.sum() == 6 && self.list.max() == 3 && self.list.min() == 1", json!(true)),
        ("self.list.sort() == [1, 2, 3] && [1, 1].distinct() == [1] && [[1], [2]].flatten() == [1, 2]", json!(true)),
        ("[1, 2, 3].indexOf(2) == 1 && sets.contains([1, 2], [2]) && sets.intersects([1], [1, 2])", json!(true)),
        ("self.list.sortBy(x, -x)", json!([3, 2, 1])),
        (
            "quantity('1Gi').compareTo(quantity('1024Mi')) == 0 && quantity('100m').isLessThan(quantity('1'))",
            json!(true),
        ),
        (
            "quantity('50k').add(quantity('20k')).asInteger() == 70000 && isQuantity('1.5Gi') && !isQuantity('x')",
            json!(true),
        ),
        (
            "cidr('10.0.0.0/8').containsIP('10.1.2.3') && ip('::1').isLoopback() && ip('1.2.3.4').family() == 4",
            json!(true),
        ),
        (
            "url('https://user@h.example:80/p?a=1&a=2').getHostname() + url('https://h:80/p').getPort()",
            json!("h.example80"),
        ),
        ("url('https://h/p?a=1&a=2').getQuery()['a'] == ['1', '2'] && isURL('/x') && !isURL('x')", json!(true)),
        ("sign(quantity('-1Gi')) == -1", json!(true)),
        (
            "['https://a:80/b%20c', 'http://[::1]:80', 'a:b', '*', '/a b', 'https://u:p@h'].all(u, isURL(u))",
            json!(true),
        ),
        (
            "['', ':a', 'a', 'http://h:x/', 'http://%zz/', '/a%zz', 'http://[::1', 'http://a b/'].exists(u, isURL(u))",
            json!(false),
        ),
        (
            "[0.0, 0.5, 100000.0, 1000000.0, 1234567.5, 0.00001, -2.5e300].map(n, string(n)).join(' ')",
            json!("0 0.5 100000 1e+06 1.2345675e+06 1e-05 -2.5e+300"),
        ),
        (
            "['Europe/Berlin', 'UTC', '+02:00'].map(z, timestamp('2024-07-01T10:00:00Z').getHours(z)) == [12, 10, 12]",
            json!(true),
        ),
        ("semver('1.2.3').isGreaterThan(semver('1.2.3-rc.1')) && semver('v1', true).major() == 1", json!(true)),
        ("duration('1h30m').getMinutes() == 90 && duration('90s') == duration('1m30s')", json!(true)),
        (
            "timestamp('2024-02-29T00:00:00Z').getFullYear() == 2024 && timestamp('2024-02-29T01:00:00Z') - timestamp('2024-02-29T00:00:00Z') == duration('1h')",
            json!(true),
        ),
        (
            "type(self.a) == int && type('') == string && type(self.list) == list && type(null) == null_type",
            json!(true),
        ),
        ("self.n == null ? 'null' : 'set'", json!("null")),
        ("dyn(1) == 1.0 && 1 < 2.5 && 2u > 1", json!(true)),
        ("b'ab' == bytes('ab')", json!(true)),
        (
            "format.dns1123Label().validate('my-name').hasValue() || format.named('uuid').value().validate('x').hasValue()",
            json!(true),
        ),
        ("['1.2.3.4'].all(ip, ip.contains('.')) && ['a'].exists(format, format.size() == 1)", json!(true)),
        ("false && self.nope == 1 || true", json!(true)),
        ("self.nope == 1 || true", json!(true)),
        ("[1, 2].all(x, x > 0) // comment", json!(true)),
        ("r'\\d' + \"\\n\" + '''a'b'''", json!("\\d\na'b")),
        ("Object{spec: Object.spec{replicas: 1337}}", json!({ "spec": { "replicas": 1337 } })),
    ] {
        let object_types = |source: &str| source.starts_with("Object");
        let got = if object_types(source) { constructed(source) } else { value(source, &object) };
        assert_eq!(got, Ok(expected), "{source}");
    }
}

fn constructed(source: &str) -> Result<Value, String> {
    let objects: coracle_api_cel::Objects = Arc::new(|name: &str| {
        let spec = shape(&[("replicas", Ty::Int)]);
        match name {
            "Object" => Some(Arc::new(Shape(BTreeMap::from([("spec", spec)]))) as Arc<dyn ObjectType>),
            "Object.spec" => Some(Arc::new(Shape(BTreeMap::from([("replicas", Ty::Int)]))) as Arc<dyn ObjectType>),
            _ => None,
        }
    });
    let env = Env { objects: Some(objects), ..Env::default() };
    let program = compile(source, &env).map_err(|error| error.to_string())?;
    let value = program.eval(&[], &mut Meter::new(CALL_COST_MAX)).map_err(|error| error.to_string())?;
    value.to_json().ok_or_else(|| "no json".to_owned())
}

#[test]
fn eval_errors_match_cel_go() {
    let object = json!({ "a": 1, "list": [1] });
    for (source, expected) in [
        ("self.b", "no such key: b"),
        ("self.list[3]", "index out of bounds: 3"),
        ("1 / (self.a - 1)", "division by zero"),
        ("9223372036854775807 + self.a", "integer overflow"),
        ("self.a + 'x'", "no such overload"),
        ("self.a && true", "no such overload"),
        ("optional.none().value()", "optional.none() dereference"),
    ] {
        assert_eq!(value(source, &object), Err(expected.to_owned()), "{source}");
    }
}

#[test]
fn reports_compile_errors() {
    let env = Env::default().with("self", shape(&[("x", Ty::Int), ("s", Ty::text()), ("l", Ty::list(Ty::Int, 10))]));
    for (source, expected) in [
        ("self.z == 100", "ERROR: <input>:1:5: undefined field 'z'\n | self.z == 100\n | ....^"),
        ("self = 42", "ERROR: <input>:1:6: Syntax error: token recognition error at: '= '\n | self = 42\n | .....^"),
        ("self.x > '1'", "found no matching overload for '_>_' applied to '(int, string)'"),
        ("'got ' + self.x", "found no matching overload for '_+_' applied to '(string, int)'"),
        ("other == 1", "undeclared reference to 'other' (in container '')"),
        ("self.s.nope()", "undeclared reference to 'nope' (in container '')"),
        ("self.s.size(1)", "found no matching overload for 'size' applied to 'string.(int)'"),
        ("self.l.all(x, x)", "expected type 'bool' but found 'int'"),
        ("true && self.x", "ERROR: <input>:1:13: expected type 'bool' but found 'int'"),
        ("null == self.x", "found no matching overload for '_==_' applied to '(null, int)'"),
        ("[1, 'a'].size() == 2", "ERROR: <input>:1:5: expected type 'int' but found 'string'"),
        ("self.all(x, true)", "cannot be range of a comprehension (must be list, map, or dynamic)"),
        ("duration('x') == duration('1h')", "ERROR: <input>:1:10: invalid duration argument"),
        ("self.s.matches('(')", "ERROR: <input>:1:16: invalid matches argument"),
        ("matches(self.s, '(')", "ERROR: <input>:1:17: invalid matches argument"),
        ("self.s.find('(') == ''", "ERROR: <input>:1:13: invalid find argument"),
        (
            "self.l.filter(x, x) == []",
            "ERROR: <input>:1:14: found no matching overload for '_?_:_' applied to '(int, list(int), list(int))'",
        ),
        ("self.x == 1)", "ERROR: <input>:1:12: Syntax error: extraneous input ')' expecting <EOF>"),
        ("(self.x == 1", "ERROR: <input>:1:13: Syntax error: missing ')' at '<EOF>'"),
        ("self. == 1", "ERROR: <input>:1:7: Syntax error: no viable alternative at input '. =='"),
        ("self.x.y", "type 'int' does not support field selection"),
        (
            "self.x.all(y, true)",
            "expression of type 'int' cannot be range of a comprehension (must be list, map, or dynamic)",
        ),
        ("... [] bad expression", "ERROR: <input>:1:2: Syntax error: no viable alternative at input '..'"),
        ("self.s == ", "Syntax error: mismatched input '<EOF>'"),
    ] {
        let error = compile(source, &env).expect_err(source).to_string();
        assert!(error.contains(expected), "{source}: {error}");
    }
    for source in ["self.x + 1 > 2", "self.l.map(i, string(i)).join(',') == self.s", "self.?x.orValue(1) == 1"] {
        compile(source, &env).unwrap_or_else(|error| panic!("{source}: {error}"));
    }
}

#[test]
fn cost_is_bounded_and_estimated() {
    let large = json!((0..2000).collect::<Vec<i32>>());
    let error = value("self.all(x, self.all(y, y == y))", &large);
    assert_eq!(error, Err(EvalError::Cost.to_string()));
    let used = compile("1 == 1", &Env::default()).expect("compiles").used_variables;
    assert_eq!(used, Vec::<String>::new());
}

/// Users control the size and key order of their maps.
#[test]
fn compares_large_maps_in_linear_time() {
    let fields: Vec<(String, Value)> = (0..100_000).map(|name| (format!("{name}"), json!(1))).collect();
    let one: Value = fields.iter().cloned().collect();
    let other: Value = fields.into_iter().rev().collect();
    assert_eq!(value("self[0] == self[1]", &json!([one, other])), Ok(json!(true)));
}

/// Users control the length of their lists.
#[test]
fn comprehensions_iterate_lazily() {
    let large = json!(vec![1; 50_000]);
    assert_eq!(value("self.all(x, self.exists(y, true))", &large), Ok(json!(true)));
}

#[test]
fn bounds_exponential_growth() {
    let lists = format!("optional.of(self){}", ".optMap(x, x + x)".repeat(60));
    assert_eq!(value(&lists, &json!([1, 2, 3])), Err(EvalError::Cost.to_string()));
    let types = format!("optional.of(1){}", ".optMap(x, {x: x})".repeat(60));
    assert!(compile(&types, &Env::default()).is_ok());
}

#[test]
fn bounds_traversal_of_shared_values() {
    let evaluated = |source: &str| {
        let program = compile(source, &Env::default()).unwrap_or_else(|error| panic!("{source}: {error}"));
        program.eval(&[], &mut Meter::new(20_000))
    };
    let twice = format!("optional.of(dyn(1)){}.value()", ".optMap(x, dyn([x, x]))".repeat(60));
    assert!(evaluated(&twice).expect("a value").to_json().is_none());
    for source in [format!("{twice} == {twice}"), format!("{twice} in [{twice}]"), format!("{twice}.flatten(60)")] {
        assert!(matches!(evaluated(&source), Err(EvalError::Cost)), "{source}");
    }
    let formatted = evaluated(&format!("'%s'.format([{twice}])"));
    assert_eq!(formatted.expect_err("too long").to_string(), "text too long");
}

/// A list that holds one list many times is cheap to build, and huge once flattened.
#[test]
fn lists_cost_what_they_allocate() {
    let object = json!(vec![1; 4000]);
    for source in [
        "self.map(x, self).flatten().size()",
        "[self.map(x, self)].flatten(2).size()",
        "self.map(x, [self].flatten()).size()",
        "[self.map(x, optional.of(x))].map(l, self.map(x, optional.unwrap(l))).size()",
    ] {
        assert_eq!(value(source, &object), Err(EvalError::Cost.to_string()), "{source}");
    }
    assert_eq!(value("[self, self].flatten().size()", &object), Ok(json!(8000)));
    assert_eq!(value("self.flatten(1)", &json!([[1, [2]], 3, []])), Ok(json!([1, [2], 3])));
}

/// Users control the contents of their lists.
#[test]
fn rejects_sorting_incomparable_values() {
    let mixed: Vec<Value> = (0..200).map(|n| if n % 3 == 0 { json!("x") } else { json!(n * 7919 % 200) }).collect();
    for source in ["self.sort()", "self.sortBy(x, x)"] {
        assert_eq!(value(source, &json!(mixed)), Err("no such overload".to_owned()), "{source}");
        assert_eq!(value(source, &json!([2, 1.5, 1])), Ok(json!([1, 1.5, 2])), "{source}");
    }
}

/// Users control both string lengths and item counts.
#[test]
fn shares_strings_between_items() {
    let object = json!({ "text": "a".repeat(1_000_000), "items": vec![1; 40_000] });
    assert_eq!(value("[self.text + 'b'].map(t, self.items.map(x, t))[0].size()", &object), Ok(json!(40_000)));
    let result = value("self.items.map(x, '%s'.format([self.text])).size()", &object);
    assert_eq!(result, Err(EvalError::Cost.to_string()));
}

#[test]
fn truncates_issues_after_100() {
    let message = value(&"@".repeat(50_000), &Value::Null).expect_err("invalid syntax");
    assert!(message.len() < 20_000 && message.ends_with(" more errors were truncated"), "{message}");
}

#[test]
fn bounds_string_length() {
    let text = json!("a".repeat(1_000_000));
    for source in ["self.replace('a', self)", "self.replace('', self, 900000)"] {
        assert_eq!(value(source, &text), Err("text too long".to_owned()), "{source}");
    }
}

fn estimated(source: &str, ty: Ty) -> u64 {
    let env = Env::default().with("self", ty.clone()).with("oldSelf", ty);
    compile(source, &env).unwrap_or_else(|error| panic!("{source}: {error}")).cost_max
}

/// The expected values are from upstream's cost tests.
#[test]
fn estimated_costs_match_upstream() {
    let text = |max| Ty::String(max);
    let all = REQUEST_BYTES_MAX - 2;
    let texts = Ty::list(text(all), all / 3);
    let numbers = Ty::list(Ty::Double, all / 2);
    let ten_numbers = Ty::list(Ty::Double, 10);
    let ten_texts = Ty::list(text(40), 10);
    for (source, ty, expected) in [
        ("self.all(x, true)", numbers.clone(), 4_718_591),
        ("self.all(x, true)", ten_numbers.clone(), 32),
        ("self.all(x, true)", texts.clone(), 3_145_727),
        ("self.contains('test')", text(all), 314_574),
        ("self.contains('test')", text(40), 5),
        ("self.startsWith('test')", text(all), 2),
        ("size(self + \"hello\") > size(\"hello\")", text(all), 314_578),
        ("self[1] == 0.0", numbers.clone(), 2),
        ("self[1] == self[1]", texts.clone(), 314_577),
        ("self.all(x, self.all(y, true))", ten_numbers.clone(), 352),
        ("self.all(x, self.all(y, self.all(z, true)))", ten_numbers, 3552),
        ("self.matches(\"x\")", text(200), 22),
        ("\"\".matches(\"(((((((((())))))))))[0-9]\")", text(all), 7),
        ("self.matches(\"\")", text(all), 1),
        ("self == \"x\"", text(0), 1),
        ("self.all(x, x == 0.0)", numbers, 6_291_454),
        ("self.all(x, x.y == 25.2)", Ty::list(Ty::map(Ty::text(), Ty::Double, all / 7), all / 3), 6_291_452),
        ("self[0].x > 2.0", Ty::list(Ty::map(Ty::text(), Ty::Double, all / 7), all / 3), 4),
        ("self[0].getHours() == 2", Ty::list(Ty::Duration, all / 4), 4),
        ("self.find('[0-9]+') == ''", text(all), 629_147),
        ("self.find('[0-9]+') == ''", text(40), 11),
        ("self.join(' ') == 'aa bb'", texts.clone(), 329_853_068_905),
        ("self.join(' ') == 'aa bb'", ten_texts.clone(), 43),
        ("self.isSorted() == true", texts, 329_854_432_052),
        ("self.isSorted() == true", ten_texts, 52),
        ("self.lowerAscii() == 'lower!'", text(all), 314_575),
        ("oldSelf.size() == self.size()", Ty::map(Ty::text(), Ty::Int, 10), 5),
        ("self['a'] == self['b']", Ty::map(Ty::text(), Ty::Timestamp, 7), 8),
        ("isQuantity(self)", Ty::Dyn, 314_574),
        ("isQuantity(self)", Ty::IntOrString(40), 5),
        ("type(self) == int", Ty::Int, 3),
    ] {
        assert_eq!(estimated(source, ty), expected, "{source}");
    }
    let strings =
        |max| shape(&[("str", text(max)), ("before", text(8)), ("after", text(16)), ("separator", text(max))]);
    for (source, max, expected) in [
        ("self.str.replace(self.before, self.after) == 'does not matter'", all, 629_154),
        ("self.str.replace(self.before, self.after) == 'does not matter'", 16, 12),
        ("self.str.split(self.separator) == []", all, 629_160),
        ("self.str.split(self.separator) == []", 40, 22),
    ] {
        assert_eq!(estimated(source, strings(max)), expected, "{source}");
    }
}

/// The expected values are from upstream's cost tests.
#[test]
fn runtime_costs_match_upstream() {
    let object = json!({ "val1": "Rook takes 👑", "val2": "Rook takes 👑", "list": [1, 2, 3], "same": [1, 2, 3],
        "large": vec![1; 1000] });
    let numbers = || Ty::list(Ty::Int, 1000);
    let ty = shape(&[
        ("val1", Ty::text()),
        ("val2", Ty::text()),
        ("list", numbers()),
        ("same", numbers()),
        ("large", numbers()),
    ]);
    let env = Env::default().with("self", ty.clone());
    for (source, expected) in [
        ("double(5) < 10.0", 1),
        ("self.val1.startsWith('Rook')", 4),
        ("type(self.val1) == string", 4),
        ("size(self.val1) == 12", 4),
        ("self.val1.split(' ') == ['Rook', 'takes', '👑']", 6),
        ("self.val1.substring(4, 10).trim() == 'takes'", 6),
        ("1 in self.list", 5),
        ("!(0 in self.list)", 6),
        ("self.list[0] in self.same", 8),
        ("self.list + self.same == [1, 2, 3, 1, 2, 3]", 6),
        ("has(self.list) && has(self.same)", 2),
        ("sets.contains(self.large, [1])", 1003),
        ("self.val1 in ['Pending', 'Available']", 2),
    ] {
        let program = compile(source, &env).unwrap_or_else(|error| panic!("{source}: {error}"));
        let mut meter = Meter::new(CALL_COST_MAX);
        program
            .eval(&[("self", Val::from_json(&object, &ty))], &mut meter)
            .unwrap_or_else(|error| panic!("{source}: {error}"));
        assert_eq!(meter.spent(), expected, "{source}");
    }
}

#[test]
fn rejects_extensions_that_upstream_omits() {
    for source in [
        "cel.bind(x, 1, x)",
        "math.greatest(1, 2)",
        "base64.encode(b'x')",
        "'x'.reverse()",
        "'x'.quote()",
        "jsonpatch.escapeKey('x')",
    ] {
        assert!(compile(source, &Env::default()).is_err(), "{source}");
    }
}

#[test]
fn rejects_deep_nesting() {
    let source = format!("{}1{}", "(".repeat(5000), ")".repeat(5000));
    assert!(compile(&source, &Env::default()).is_err());
    let source = "!".repeat(5000) + "true";
    assert!(compile(&source, &Env::default()).is_ok());
    let source = "[".repeat(5000);
    assert!(compile(&source, &Env::default()).is_err());
    assert!(compile(".a", &Env::default().with("a", Ty::Dyn)).is_ok());
    assert!(compile(&(".".repeat(5000) + "a"), &Env::default().with("a", Ty::Dyn)).is_err());
    for (first, more) in [("1", "+1"), ("1", "==1"), ("{}", ".a"), ("[]", "[0]"), ("''", ".trim()")] {
        let chain = |length: usize| format!("{first}{}", more.repeat(length));
        assert!(compile(&chain(20_000), &Env::default()).is_err(), "{more}");
        let nested = (0..40).fold(first.to_owned(), |inner, _| format!("[({inner}), 1][0]{}", more.repeat(100)));
        assert!(compile(&nested, &Env::default()).is_err(), "{more}");
    }
    for more in [" && true", " || 1 + 1 == 2"] {
        let source = format!("true{}", more.repeat(5000));
        let program = compile(&source, &Env::default()).expect("compiles");
        let value = program.eval(&[], &mut Meter::new(CALL_COST_MAX));
        assert_eq!(value.ok().and_then(|value| value.to_json()), Some(json!(true)));
    }
    assert!(compile(&format!("''{}", " + 'a'".repeat(100)), &Env::default()).is_ok());
}

/// Generates syntactically valid sources, which reach the checker and the evaluator, from boundary values of each type.
fn well_formed() -> impl Strategy<Value = String> {
    const VALUES: &str = "{} [] [[]] [1,2] ['a'] {'a':1} null true 0 1 -1 9223372036854775807 -9223372036854775808 0u \
        18446744073709551615u 0.0 1e308 0.0/0.0 '' 'aé' '%.9999f%s' '(' b'' self self.a self.b x optional.none() int \
        duration('-2562047h') timestamp('9999-12-31T23:59:59Z') quantity('1e27') ip('::1') cidr('0.0.0.0/0') url('/') semver('1.0.0')";
    const FORMS: &str = "A+B A-B A*B A/B A%B A==B A<B A&&B (A)in(B) -A !A A?B:C true?A:B A[B] A[?B] A.a A.?a has(A.a) [A,B] [?A] {A:B} \
        {?A:B} A.map(x,B) A.filter(x,B) A.all(x,B) A.sortBy(x,B) A.optMap(x,B) A.transformMap(k,x,B) A.transformMapEntry(k,x,B) \
        A.orValue(B) A.or(B) A.value() optional.of(A) optional.ofNonZeroValue(A) dyn(A) type(A) int(A) uint(A) double(A) string(A) \
        bytes(A) duration(A) timestamp(A) size(A) A.sum() A.min() A.sort() A.isSorted() A.distinct() A.flatten() A.flatten(B) \
        A.reverse() A.slice(B,C) A.substring(B,C) A.charAt(B) A.indexOf(B) A.lastIndexOf(B,C) A.split(B,C) A.join(B) A.replace(B,C) \
        A.format([B,C]) A.findAll(B,C) A.add(B) A.sub(B) A.asInteger() A.compareTo(B) A.getHours(B) A.getDayOfYear() A.containsIP(B) \
        A.masked() lists.range(A) sets.equivalent(A,B)";
    let one_of = |all: &'static str| prop::sample::select(all.split_whitespace().collect::<Vec<_>>());
    one_of(VALUES).prop_map(str::to_owned).prop_recursive(3, 12, 3, move |inner| {
        (one_of(FORMS), [inner.clone(), inner.clone(), inner]).prop_map(|(form, parts)| {
            let words = form.split_inclusive(|c: char| !c.is_alphabetic());
            let fill = |word: &str| match word.as_bytes()[0] {
                letter @ b'A'..=b'C' => format!("({}){}", parts[usize::from(letter - b'A')], &word[1..]),
                _ => word.to_owned(),
            };
            words.map(fill).collect()
        })
    })
}

proptest! {
    #[test]
    fn evaluation_never_panics(sources in prop::collection::vec(well_formed(), 50)) {
        for source in sources {
            let _ = value(&source, &json!({ "a": [1, "x", null], "b": { "c": 1.5 } }));
        }
    }

    #[test]
    fn compilation_never_panics(source in "[a-z0-9 .,()\\[\\]{}?:'\"\\\\+*/%<>=!&|_-]{0,40}") {
        let env = Env::default().with("self", Ty::Dyn);
        if let Ok(program) = compile(&source, &env) {
            let object = json!({ "a": [1, "x", null], "b": { "c": 1.5 } });
            let _ = program.eval(&[("self", Val::from_json(&object, &Ty::Dyn))], &mut Meter::new(10_000));
        }
    }
}

/// Each step of a chain can wrap the previous result, and even dropping a value uses stack for each level.
#[test]
fn bounds_value_depth_in_chains() {
    let wrapped = format!("{}x{}", "[".repeat(80), "]".repeat(80));
    for (start, step) in [("[1]", "map"), ("optional.of(1)", "optMap")] {
        let chain = |body: &str, count| {
            value(&format!("{start}{}", format!(".{step}(x, dyn({body}))").repeat(count)), &Value::Null)
        };
        assert_eq!(chain(&wrapped, 120), Err("expression recursion limit exceeded".to_owned()));
        assert!(chain(&wrapped, 5).is_ok() && chain("x + 1", 100).is_ok());
    }
}
