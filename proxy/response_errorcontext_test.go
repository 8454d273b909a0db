package proxy

import "testing"

func TestWithoutValues(t *testing.T) {
	const function = "PL/pgSQL function f(text) line 1 at RETURN"
	alone := parseRewritten(t, "SELECT raftable('k'), raftable(k) FROM t")
	beside := parseRewritten(t, "SELECT raftable('k'), raftable(k), $1, $2 FROM t")
	beside.first = 3

	for _, c := range []struct {
		sent     *rewritten
		in, want string
	}{
		{alone, `unnamed portal with parameters: $1 = 'it''s', $2 = '{"a": "1"}'`, ""},
		{alone, `unbenanntes Portal mit Parametern: $1 = NULL, $2 = '{"a"...'`, ""},
		{alone, `portail non nommé avec les paramètres : « $1 = '''', $2 = '' »`, ""},
		{alone, function + "\n" + `unnamed portal with parameters: $1 = 'a` + "\n" + `b', $2 = '{}'`, function},
		{alone, function, function},
		{alone, `SQL statement "SELECT $1 = 'a'"`, `SQL statement "SELECT $1 = 'a'"`},
		{alone, `SQL statement "SELECT $1 = NULL, $2 = NULL"` + "\n" + function,
			`SQL statement "SELECT $1 = NULL, $2 = NULL"` + "\n" + function},
		{alone, `unnamed portal with parameters: $1 = 'a', $2 = 'b`, `unnamed portal with parameters: $1 = 'a', $2 = 'b`},
		{beside, `unnamed portal with parameters: $1 = '1', $2 = 'x, $3 = ''y''', $3 = 'ours', $4 = '{}'`,
			`unnamed portal with parameters: $1 = '1', $2 = 'x, $3 = ''y'''`},
		{beside, `portail non nommé avec les paramètres : « $1 = '1', $2 = NULL, $3 = 'ours', $4 = '{}' »`,
			`portail non nommé avec les paramètres : « $1 = '1', $2 = NULL »`},
		{beside,
			`portal "p" with parameters: $1 = '$1 = NULL, $2 = NULL, $3 = NULL, $4 = NULL', $2 = NULL, $3 = 'ours', $4 = '{}'`,
			`portal "p" with parameters: $1 = '$1 = NULL, $2 = NULL, $3 = NULL, $4 = NULL', $2 = NULL`},
		{alone, `unnamed portal parameter $1 = 'it''s'`, ""},
		{alone, `unnamed portal parameter $2 = '{"a...'`, ""},
		{alone, `"p" 포탈 $2 매개 변수 = '{"a"}'`, ""},
		{beside, `JSON data, line 1: {"a":"1","b":"...` + "\n" + `portal "p" parameter $4 = '{"a":"1","b":" = ''x''"}'`, ""},
		{beside, `unnamed portal parameter $2 = 'x = ''y'''`, `unnamed portal parameter $2 = 'x = ''y'''`},
	} {
		if got := c.sent.withoutValue(c.sent.withoutValues(c.in)); got != c.want {
			t.Errorf("%s\nbecame %s\nnot    %s", c.in, got, c.want)
		}
	}
}

func TestWithPortal(t *testing.T) {
	const message = `Mprepared statement "` + internalName + `" already exists` + "\x00"
	context := func(portal string) string { return `Wportal "` + portal + `" parameter $1` + "\x00\x00" }
	if got, want := withPortal([]byte(message+context(internalName)), "p"), message+context("p"); string(got) != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
