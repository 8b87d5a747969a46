use std::cell::Cell;
use std::time::Duration;

use quorate_engine::machine::extension::evaluation::Script;
use quorate_resp::render::{Shape, write_one};
use quorate_resp::script_cache::sha_of;
use quorate_resp::{Args, Encoder, Protocol};

use super::*;
use crate::script::{SOURCE_BYTES_MAX, STACK_BYTES};

/// For scripts that are meant to end by themselves.
const AMPLE: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(5);

thread_local! {
    static SLICE_COUNT: Cell<i64> = const { Cell::new(0) };
    static SPARE_BYTES: Cell<usize> = const { Cell::new(usize::MAX) };
}

/// Replies with a sample of the type that the command names; any other command returns its arguments.
struct Samples;

impl Commands for Samples {
    fn spare_bytes(&self) -> usize {
        SPARE_BYTES.get()
    }

    fn call(&mut self, args: Args<'_>, reply: &mut Encoder<'_, Vec<u8>>) -> Result<(), Abort> {
        match &args[0] {
            b"abort" => return Err(Abort("OOM full".to_owned())),
            b"panic" => panic!("a bug in a command"),
            b"error" => reply.error("WRONGTYPE no"),
            b"status" => reply.simple("PONG"),
            b"slices" => reply.integer(SLICE_COUNT.get()),
            b"null" => reply.null(),
            b"double" => reply.double(1.5),
            b"map" => {
                reply.map(1);
                reply.text("a");
                reply.integer(1);
            }
            _ => {
                reply.array(args.len() - 1);
                args.skip(1).iter().for_each(|arg| reply.bulk(arg));
            }
        }
        Ok(())
    }
}

/// Returns the reply in RESP3, with spaces for the ends of lines.
fn eval_within(budget: Duration, source: &str) -> Result<String, String> {
    let script =
        Script { sha: &sha_of(source.as_bytes()), source: source.as_bytes(), caller: b"", is_read_only: false };
    let invocation = Invocation { script, keys: vec![b"key"], args: vec![b"7"], budget };
    let (mut answer, mut reply) = (Vec::new(), Vec::new());
    if let Err(Abort(text)) = run(&invocation, &mut Samples, &mut AnswerSink::into(&mut answer)) {
        assert!(answer.is_empty());
        return Err(text);
    }
    write_one(Shape::Reply, &answer, b"", 0, &mut Encoder::new(&mut reply, Protocol::V3));
    Ok(String::from_utf8_lossy(&reply).replace("\r\n", " ").trim_end().to_owned())
}

fn eval(source: &str) -> String {
    eval_within(AMPLE, source).unwrap_or_else(|abort| panic!("{source}: {abort}"))
}

fn assert_holds(conditions: &[&str]) {
    let prefix = "local function all(...) return table.concat({...}, ',') end return ";
    conditions.iter().for_each(|condition| assert_eq!(eval(&format!("{prefix}{condition}")), ":1", "{condition}"));
}

fn assert_fails(cases: &[(&str, &str)]) {
    for (source, part) in cases {
        let reply = eval(source);
        assert!(reply.starts_with('-') && reply.contains(part), "{source}: {reply}");
    }
}

fn assert_aborted(budget: Duration, part: &str, sources: &[&str]) {
    for source in sources {
        let outcome = eval_within(budget, source);
        assert!(outcome.as_ref().is_err_and(|text| text.contains(part)), "{source}: {outcome:?}");
        assert_eq!(eval("return #string.rep('x', 1e7)"), ":10000000", "after {source}");
    }
}

fn on_a_cpu_stack(test: fn()) {
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test).unwrap().join().unwrap();
}

#[test]
fn results_are_converted_as_in_redis() {
    for (source, reply) in [
        ("return", "_"),
        ("return {KEYS[1], ARGV[1] + 1, -3.99, true, false, {}, nil, 1}", "*6 $3 key :8 :-3 :1 _ *0"),
        ("return {redis.status_reply('FINE'), {err = 'MY own'}}", "*2 +FINE -MY own"),
        ("return {redis.error_reply('bare'), server.error_reply('-MY own')}", "*2 -ERR bare -MY own"),
        ("return {{double = 2.5}, {map = {a = 1}}, {set = {b = true}}}", "*3 ,2.5 %1 $1 a :1 ~1 $1 b"),
        ("redis.setresp(3) return {true, false}", "*2 #t #f"),
        ("return setmetatable({}, {__index = function() return 1 end})", "*0"),
        ("#!lua flags=no-writes,allow-stale\nreturn cjson.null", "_"),
    ] {
        assert_eq!(eval(source), reply, "{source}");
    }
    assert_eq!(eval("local t = {} t[1] = t return t"), "*1 ".repeat(DEPTH_MAX) + "-ERR reached lua stack limit");
}

#[test]
fn replies_are_converted_as_in_redis() {
    assert_holds(&[
        "redis.call('status').ok == 'PONG' and redis.call('null') == false and redis.call('double') == '1.5'",
        "redis.call('map')[2] == 1 and redis.pcall('error').err == 'WRONGTYPE no'",
        "redis.setresp(3) or redis.call('map').map.a == 1 and redis.call('double').double == 1.5 and 1",
        "redis.setresp(3) or redis.call('null') == nil and 1",
        "redis.call('null') == false",
    ]);
}

#[test]
fn numbers_are_formatted_as_in_redis() {
    assert_holds(&[
        "all(unpack(redis.call('echo', 3, 0.1, 2^60, -1/0))) == '3,0.1,1152921504606846976,-inf'",
        "all(unpack(redis.call('echo', 1e20, 1e-7))) == '1e+20,1e-7'",
        "all(unpack(redis.call('echo', 2^63, 0.000012345, 12345.678901234567))) \
         == '9223372036854776000,1.2345e-5,1.2345678901234567e+4'",
        "tostring(1700000000000) == '1700000000000' and 'x' .. 1700000000000 == 'x1700000000000'",
        "tostring(0.1 + 0.2) == '0.3' and string.format('%d', 1700000000000.5) == '1700000000000'",
    ]);
}

#[test]
fn errors_name_their_line_and_can_be_caught() {
    let source = "#!lua\nlocal x = 1\nredis.call('error')";
    let sha = sha_of(source.as_bytes());
    assert_eq!(eval(source), format!("-WRONGTYPE no script: {}, on @user_script:3.", sha.escape_ascii()));
    assert_fails(&[
        ("error('boom')", "-ERR user_script:1: boom script: "),
        ("error({})", "-ERR unknown error"),
        ("error()", "-ERR nil"),
        ("redis.call()", "at least one argument"),
        ("redis.call('echo', {})", "must be strings or integers"),
    ]);
    assert_holds(&[
        "select(2, pcall(redis.call, 'error')) == 'WRONGTYPE no'",
        "select(2, xpcall(function() redis.call('error') end, function(e) return e.err end)) == 'WRONGTYPE no'",
        "type(select(2, pcall(cjson.decode, '{'))) == 'string' and select('#', pcall(unpack, {1, 2})) == 3",
    ]);
}

#[test]
fn only_valid_text_is_compiled() {
    assert_aborted(AMPLE, "Error compiling script (new function): user_script:1:", &["return (", "\u{6}\u{3}", "end"]);
    assert_aborted(AMPLE, "shebang", &["#!js\n", "#!lua flags=x\n", "#!lua name=x\n", "#!lua"]);
    assert_aborted(AMPLE, "longer than", &[&" ".repeat(SOURCE_BYTES_MAX + 1)]);
    assert!(compile(&sha_of(b"return 'other'"), b"return 'forged'").is_err());
}

#[test]
fn host_and_luau_libraries_are_absent() {
    let names = "os io debug require loadstring load getfenv setfenv coroutine newproxy print collectgarbage buffer \
                 bit32 utf8 vector typeof";
    for name in names.split(' ') {
        assert_fails(&[(&format!("return {name}"), &format!("nonexistent global variable '{name}'"))]);
    }
    assert_fails(&[("--!optimize 2\nreturn bit32.band(1, 1)", "nonexistent global")]);
    assert_holds(&["table.create == nil and ('').split == nil and ('').rep == string.rep"]);
}

#[test]
fn nothing_is_left_for_the_next_script() {
    let changes = [
        "x = 1",
        "KEYS = 1",
        "pcall = 1",
        "rawset(_G, 'x', 1)",
        "redis.call = nil",
        "table.insert(cjson, 1)",
        "setmetatable(math, {})",
        "getmetatable('').__index = {}",
        "getmetatable('').__index.len = nil",
    ];
    changes.iter().for_each(|source| assert_fails(&[(source, "readonly table")]));
    assert_holds(&["getmetatable(_G) == false", "table.insert(ARGV, 1) or #ARGV == 2", "#ARGV == 1"]);
    let draw = "return {math.random(1e9), math.random(1e9)}";
    let seeded = eval(&format!("math.randomseed(1) {draw}"));
    assert_eq!(eval(&format!("math.randomseed(1) {draw}")), seeded);
    eval("math.randomseed(1)");
    assert_ne!(eval(draw), seeded);
}

#[test]
fn endless_scripts_are_aborted() {
    let sources = [
        "while true do end",
        "while true do redis.call('status') end",
        "while true do pcall(function() while true do end end) end",
        "local function spin() while true do end end xpcall(spin, spin) return 1",
        "return string.find(string.rep('a', 200), string.rep('a*', 20) .. 'b')",
        "return (string.rep('a', 1e5)):gsub('.-b', '')",
        "local t, s = {}, string.rep('a', 1e6) for i = 1, 1e4 do t[i] = s .. '' end table.sort(t) while true do end",
        "local t = {} for i = 1, 60 do t = {t, t} end return t",
        "local t = {} for i = 1, 60 do t = {t, t} end return cjson.encode(t)",
        "local t = {} for i = 1, 15 do t = {t, t, t, t, t, t} end return cmsgpack.pack(t)",
    ];
    assert_aborted(SHORT, "time budget", &sources);
}

#[test]
fn native_functions_refuse_long_work() {
    let sources = ["pcall(string.rep, 'x', 1e9)", "local s = ('a'):rep(1e6) return s:find(s:sub(5e5) .. 'b', 1, true)"];
    assert_aborted(AMPLE, "too much data", &sources);
    assert_fails(&[("return unpack({}, 1, 8001)", "too many results to unpack")]);
    assert_holds(&["select('#', unpack({}, 1, 8000)) == 8000"]);
}

#[test]
fn running_out_of_memory_aborts() {
    let grow = "local function grow() local s = 'x' while true do s = s .. s end end ";
    let many = "local text = ('x'):rep(1e6) local t = {} for i = 1, 100 do t[i] = text end ";
    let sources = [
        format!("{grow} grow()"),
        "redis.call('status') local s = 'x' for i = 1, 27 do s = s .. s end".to_owned(),
        format!("{grow} pcall(grow) return 1"),
        format!("{grow} xpcall(grow, tostring) return 1"),
        format!("{grow} xpcall(error, grow) return 1"),
        "local t while true do t = {t} end".to_owned(),
        "while true do pcall(cjson.decode, '[[],[],[],[],[],[],[],[]]') end".to_owned(),
        format!("{many} return t"),
        format!("{many} pcall(cmsgpack.pack, t)"),
    ];
    assert_aborted(AMPLE, "memory limit", &sources.each_ref().map(String::as_str));
}

#[test]
fn a_script_takes_no_more_than_the_node_can_spare() {
    let many = "local text = ('x'):rep(1e5) local t = {} for i = 1, 100 do t[i] = text end ";
    for source in [
        "redis.call('status') local t = {} for i = 1, 200 do t[i] = ('x'):rep(1e5 + i) end return #t".to_owned(),
        format!("{many} return t"),
        format!("{many} return #cmsgpack.pack(t)"),
    ] {
        SPARE_BYTES.set(0);
        for abort in [eval_within(AMPLE, &source).unwrap_err(), eval_in_slices(AMPLE, &source).0] {
            assert!(abort.starts_with("OOM the script exceeded the 4 MiB"), "{source}: {abort}");
        }
        assert_eq!(eval("return #string.rep('x', 1e6)"), ":1000000", "after {source}");
        SPARE_BYTES.set(usize::MAX);
        assert!(!eval(&source).starts_with('-'), "{source}");
    }
}

#[test]
fn commands_work_where_a_script_cannot_yield() {
    assert_holds(&[
        "string.gsub('ab', '.', function(it) return redis.call('echo', it .. it)[1] end) == 'aabb'",
        "setmetatable({}, {__index = function(_, name) return redis.call('echo', name)[1] end}).x == 'x'",
    ]);
}

#[test]
fn abort_of_a_command_cannot_be_caught() {
    let sources = ["redis.pcall('abort') return 1", "pcall(redis.call, 'abort') redis.call('panic')"];
    assert_aborted(AMPLE, "OOM full", &sources);
}

#[test]
#[should_panic(expected = "a bug in a command")]
fn panic_of_a_command_cannot_be_caught() {
    eval("pcall(redis.call, 'panic') return 1");
}

#[test]
fn recursion_ends_in_an_error() {
    on_a_cpu_stack(|| {
        assert_fails(&[
            ("local function f() return 1 + f() end return f()", "stack overflow"),
            ("local function f() return (('x'):gsub('x', f)) end return f()", "stack overflow"),
            ("local function f() error(select(2, pcall(f)), 0) end f()", "stack overflow"),
            ("local t = {} t[1] = t return cjson.encode(t)", "excessive nesting"),
            ("return cjson.decode(('['):rep(1e4))", "too many nested"),
            ("return cmsgpack.unpack(('\\145'):rep(1e4))", "too deeply"),
        ]);
        let deep = ["(", "{", "function() return ", "1 .. ", "1 + ", "-", "x.y[", "f()"]
            .map(|part| format!("return {}1", format!("{part} ").repeat(10_000)));
        assert_aborted(AMPLE, "Error compiling", &deep.each_ref().map(String::as_str));
        assert_eq!(eval(&format!("return {}1{}", "(".repeat(990), ")".repeat(990))), ":1");
    });
}

#[test]
#[ignore = "slow; `.ci/run` runs it"]
fn garbage_and_compiled_scripts_do_not_pile_up() {
    let padding = "x".repeat(200_000);
    for round in 0..400 {
        assert_eq!(eval(&format!("return #('{round:03}{padding}'):upper()")), ":200003");
    }
}

#[test]
fn json_is_that_of_cjson() {
    assert_holds(&[
        r#"cjson.encode({1, {}, {k = cjson.null}, nil, true}) == '[1,{},{"k":null},null,true]'"#,
        r#"cjson.encode('a/"\n\1') == [["a\/\"\n\u0001"]]"#,
        "cjson.encode({1/3, 1e14, 1700000000000}) == '[0.33333333333333,1e+14,1700000000000]'",
        "cjson.encode({0, 0.1 + 0.2, 99999999999999.9, 1234567.1234567}) == '[0,0.3,1e+14,1234567.1234567]'",
        r#"cjson.encode(cjson.decode(' [ [], {"a": {"b": [0x10]}}, -0 ] ')) == '[{},{"a":{"b":[16]}},-0]'"#,
        "(function(text) return cjson.encode(cjson.decode(text)) == text end)(('['):rep(1000) .. 1 .. (']'):rep(1000))",
        "cjson.encode({1e-5, 0.0001, -2.5}) == '[1e-05,0.0001,-2.5]'",
        r#"cjson.encode({[0] = 1}) == '{"0":1}'"#,
        r#"cjson.decode('{"a":[1.5,null,"\\u00e9"]}').a[3] == '\195\169' and cjson.decode('[null]')[1] == cjson.null"#,
    ]);
    assert_fails(&[
        ("cjson.encode({[100] = 1})", "excessively sparse"),
        ("cjson.encode(0/0)", "NaN or Inf"),
        ("cjson.encode(type)", "type not supported"),
        ("cjson.encode({[true] = 1})", "Cannot serialise boolean: table key must be"),
        ("cjson.decode('[1,]')", "Expected value but found T_ARR_END at character 4"),
        ("cjson.decode('{1}')", "Expected object key string but found T_NUMBER at character 2"),
        ("cjson.decode('[[1}')", "Expected comma or array end but found T_OBJ_END at character 4"),
        ("cjson.decode('1 2')", "Expected the end but found T_NUMBER at character 3"),
    ]);
}

#[test]
fn message_pack_is_that_of_cmsgpack() {
    assert_holds(&[
        r"cmsgpack.pack({1, -1, 300, 'a', 1.5, {}}) == '\150\1\255\205\1\44\161a\202\63\192\0\0\144'",
        r"cmsgpack.pack({k = true}, nil) == '\129\161k\195\192'",
        "all(cmsgpack.unpack(cmsgpack.pack(1700000000000, -2^40, 0.1))) == '1700000000000,-1099511627776,0.1'",
        r"cmsgpack.unpack('\147\1\192\222\0\1\161k\2')[3].k == 2",
        r"all(cmsgpack.unpack_one('\1\2', 0)) == '1,1' and all(cmsgpack.unpack_limit('\1\2\3', 5, 1)) == '-1,2,3'",
    ]);
    assert_fails(&[
        (r"cmsgpack.unpack('\221\255\255\255\255')", "Missing bytes"),
        (r"cmsgpack.unpack('\193')", "Bad data format"),
        (r"cmsgpack.unpack('\129\192\1')", "index is nil"),
    ]);
}

#[test]
fn small_libraries_work() {
    assert_holds(&[
        "all(bit.tobit(2^32 + 5), bit.bnot(0), bit.band(7, '6', 12), bit.bor(1, 2), bit.bxor(3, 1)) == '5,-1,4,3,2'",
        "all(bit.lshift(1, 31), bit.rshift(-1, 28), bit.arshift(-16, 2), bit.rol(-2, 1)) == '-2147483648,15,-4,-3'",
        "all(bit.tohex(255), bit.tohex(255, -4), bit.tohex(1, -2^31)) == '000000ff,00FF,00000001'",
        r"struct.pack('>Hi3<Hsc2', 258, -2, 258, 'a', 'bcd') == '\1\2\255\255\254\2\1a\0bc'",
        "all(struct.unpack('>i3dBc0s', struct.pack('>i3dBc0s', -2, 0.5, 2, 'ab', 'c'))) == '-2,0.5,ab,c,17'",
        "struct.size('!bd') == 16 and struct.size('bd') == 9",
        "redis.sha1hex('') == 'da39a3ee5e6b4b0d3255bfef95601890afd80709' and redis.replicate_commands()",
        "redis.log(redis.LOG_WARNING, 'a', 1) or redis.REDIS_VERSION_NUM >= 0x070000",
    ]);
    assert_fails(&[("struct.unpack('i', 'abc')", "too short"), ("struct.pack('i99', 1)", "integral size")]);
}

fn invoke<T>(budget: Duration, source: &str, run: impl FnOnce(&Invocation<'_>) -> T) -> T {
    let script =
        Script { sha: &sha_of(source.as_bytes()), source: source.as_bytes(), caller: b"", is_read_only: false };
    run(&Invocation { script, keys: vec![b"own"], args: Vec::new(), budget })
}

/// Runs another script between the slices. Returns the reply in RESP3 or the abort, and how often it was suspended.
fn eval_in_slices(budget: Duration, source: &str) -> (String, usize) {
    eval_in_slices_of(400, budget, source)
}

fn eval_in_slices_of(steps: usize, budget: Duration, source: &str) -> (String, usize) {
    let of_slice = || Budget::of_steps(steps);
    let (mut answer, mut reply, mut count) = (Vec::new(), Vec::new(), 0);
    let mut slice =
        invoke(budget, source, |it| start(it, &mut Samples, &mut AnswerSink::into(&mut answer), &mut of_slice()));
    loop {
        let paused = match slice {
            Ok(Some(paused)) => paused,
            Ok(None) => break,
            Err(Abort(text)) => return (text, count),
        };
        assert!(answer.is_empty());
        assert_eq!(eval("redis.setresp(3) return KEYS[1]"), "$3 key");
        count += 1;
        SLICE_COUNT.set(SLICE_COUNT.get() + 1);
        slice = paused.resume(&mut Samples, &mut AnswerSink::into(&mut answer), &mut of_slice());
    }
    write_one(Shape::Reply, &answer, b"", 0, &mut Encoder::new(&mut reply, Protocol::V3));
    (String::from_utf8_lossy(&reply).replace("\r\n", " ").trim_end().to_owned(), count)
}

#[test]
fn a_long_script_is_suspended_and_keeps_its_state() {
    let work = "local n = 0 for i = 1, 2e4 do n = n + redis.call('echo', unpack({1, i}))[1] end";
    for (frame, expected) in [
        ("@ return {n, KEYS[1], redis.call('null') == false}", "*3 :20000 $3 own :1"),
        ("return select(2, pcall(function() @ error(n .. '', 0) end))", "$5 20000"),
        ("@ \n redis.call('error')", "@user_script:2."),
        ("@ local t = {} for i = 1, 7000 do t[i] = i end return #redis.call('echo', unpack(t))", ":7000"),
        // More garbage than there is memory.
        ("@ local s = ('x'):rep(1e5) for i = 1, 2000 do n = #(s .. i) end return n", ":100004"),
    ] {
        let (reply, count) = eval_in_slices(AMPLE, &frame.replace('@', work));
        assert!(reply.ends_with(expected) && count > 0, "{frame}: {reply} after {count} slices");
    }
}

#[test]
fn sorting_and_json_are_suspended_at_the_shortest_budget() {
    let start = "local t, x, rows = {}, 1, {} for i = 1, 2000 do x = x * 16807 % 2147483647 t[i] = x rows[i] = {k = {x}} end \
                 local long = {} for i = 1, 20000 do long[i] = i * 7919 % 20011 end \
                 local text = cjson.encode(rows) local before = redis.call('slices')";
    for (work, check) in [
        ("table.sort(long)", "long[1] < long[2] and long[19999] < long[20000]"),
        ("table.sort(t, function(a, b) return a > b end)", "t[1] > t[2] and t[1999] > t[2000]"),
        ("local again = cjson.encode(rows)", "again == text"),
        ("local back = cjson.decode(text)", "#back == 2000 and back[2000].k[1] == x"),
    ] {
        let source = format!("{start} {work} return redis.call('slices') - before > 15 and {check}");
        assert_eq!(eval_in_slices_of(1, AMPLE, &source).0, ":1", "{work}");
    }
}

/// Luau's own function sorts a table that has a metatable.
#[test]
fn sorting_orders_ties_as_luau_does() {
    let source = "
        local function by_key(a, b) return a.key < b.key end
        for _, len in ipairs({0, 1, 2, 3, 4, 5, 8, 9, 50, 1000}) do
            for _, key_at in ipairs({
                function(i) return math.random(len) end,
                function(i) return math.random(3) end,
                function(i) return -i end,
                function(i) return math.min(i, len - i) end,
            }) do
                local ours, native, keys = {}, setmetatable({}, {}), {}
                for i = 1, len do ours[i] = {key = key_at(i)} native[i], keys[i] = ours[i], ours[i].key end
                table.sort(ours, by_key) table.sort(native, by_key) table.sort(keys)
                for i = 1, len do assert(ours[i] == native[i] and keys[i] == native[i].key, len) end
            end
        end
        return 1";
    assert_eq!(eval(source), ":1");
    assert_fails(&[
        ("table.sort({1, 2, 3, 4, 5}, function() return true end)", "invalid order function for sorting"),
        ("table.sort({1, 'a'})", "attempt to compare"),
        ("table.sort({}, 1)", "function expected"),
        ("table.sort()", "table expected"),
        ("table.sort(math)", "readonly table"),
    ]);
}

#[test]
fn sorting_numbers_ends_as_in_luau_even_with_nan_zeros_and_other_types() {
    let source = "
        for _, len in ipairs({11, 12, 100, 2048, 2049, 5000}) do
            for _, odd in ipairs({0.5, 1 / 0, -1 / 0, tonumber('-0'), 0 / 0, 'a'}) do
                local ours, native = {}, setmetatable({}, {})
                for i = 1, len do ours[i] = i % 10 == 7 and odd or i * 7919 % 41 - 20 native[i] = ours[i] end
                local is_sorted = pcall(table.sort, ours)
                assert(is_sorted == pcall(table.sort, native), len)
                for i = 1, is_sorted and len or 0 do assert(tostring(ours[i]) == tostring(native[i]), len) end
            end
        end
        return 1";
    assert_eq!(eval(source), ":1");
}

#[test]
fn the_heap_of_an_ended_or_abandoned_script_is_freed_in_steps() {
    let collect = || {
        let ended_at = (0..1_000_000).find(|_| {
            collect_garbage(&mut Budget::of_steps(1));
            !has_garbage()
        });
        ended_at.expect("the collection ends")
    };
    let fill = "local t = {} for i = 1, 1e5 do t[i] = {i} end";
    eval(fill);
    assert!(collect() > 100);
    let endless = format!("{fill} while true do end");
    let (mut answer, mut budget) = (Vec::new(), Budget::of_steps(1));
    let slice = invoke(AMPLE, &endless, |it| start(it, &mut Samples, &mut AnswerSink::into(&mut answer), &mut budget));
    slice.unwrap().unwrap().abandon();
    assert!(collect() > 10);
    assert_eq!(eval("return KEYS[1]"), "$3 key");
}

#[test]
fn a_collection_ends_beside_frequent_scripts() {
    let (mut answer, mut budget) = (Vec::new(), Budget::of_steps(1));
    let endless = "while true do end";
    let slice = invoke(AMPLE, endless, |it| start(it, &mut Samples, &mut AnswerSink::into(&mut answer), &mut budget));
    slice.unwrap().unwrap().abandon();
    let has_ended = (0..10_000).any(|_| {
        eval("return 1");
        collect_garbage(&mut Budget::of_steps(16));
        !has_garbage()
    });
    assert!(has_ended);
}

/// With a budget of no steps, each look at the clock ends a slice.
#[test]
fn a_script_with_a_long_string_looks_at_the_clock_often() {
    let (reply, count) = eval_in_slices_of(0, AMPLE, "local s = ('1'):rep(2e6) for i = 1, 5000 do end return #s");
    assert!(reply == ":2000000" && count > 900, "{reply} after {count} slices");
}

#[test]
fn the_budget_spans_the_slices_and_what_cannot_yield() {
    for source in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "table.sort({1, 2}, function() while true do end end)",
        "table.sort(setmetatable({1, 2}, {}), function() while true do end end)",
        "string.gsub('a', 'a', function() while true do end end)",
        "return setmetatable({}, {__index = function() while true do end end}).x",
    ] {
        let (reply, _) = eval_in_slices(SHORT, source);
        assert!(reply.contains("time budget"), "{source}: {reply}");
    }
}

#[test]
#[should_panic(expected = "a bug in a command")]
fn panic_in_a_later_slice_cannot_be_caught() {
    eval_in_slices(AMPLE, "pcall(function() for i = 1, 1e6 do end redis.call('panic') end) return 1");
}

#[test]
fn binary_and_long_arguments_arrive_unchanged() {
    let source = b"return redis.call('echo', ARGV[2])[1]";
    let script = Script { sha: &sha_of(source), source, caller: b"", is_read_only: false };
    for arg in [b"a\0b".to_vec(), vec![0xff, 0], vec![b'x'; 1 << 20]] {
        let invocation = Invocation { script, keys: Vec::new(), args: vec![&b"first"[..], &arg[..]], budget: AMPLE };
        let (mut answer, mut expected) = (Vec::new(), Vec::new());
        run(&invocation, &mut Samples, &mut AnswerSink::into(&mut answer)).unwrap();
        AnswerSink::into(&mut expected).bulk(&arg);
        assert_eq!(answer, expected);
    }
}
