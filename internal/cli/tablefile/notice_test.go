package tablefile

import (
	"strings"
	"testing"
)

func TestNoticeShowsAffectedEntry(t *testing.T) {
	for _, c := range []struct {
		text string
		o    Options
		want string
	}{
		{"flag,enabled\nnew_checkout,true\ndark_mode,false\n", Options{}, `"flag" gets the value "enabled"`},
		{"code,name\nde,Germany\nfr,France\n", Options{}, `"code" gets the value "name"`},
		{`[{"key":"a","value":""},{"key":"b","value":"ZGFyaw=="}]`, Options{}, `"b" gets the value "ZGFyaw=="`},
		{"HOST=a\nPORT=80 # web\n", Options{Separator: "="}, `"PORT" gets the value "80 # web"`},
		{"a=1\nmotd=a\\nb\n", Options{Separator: "=", Name: "app.properties"}, `"motd" gets the value "a\\nb"`},
		{"red,1\n#fff,white\n", Options{Header: "no"}, `"#fff" gets the value "white"`},
		{"A=1\nB='2'\n", Options{Separator: "="}, `"B" gets the value "2"`},
		{"a,1\nb,2\na,3\n", Options{AllRows: true}, `"a" gets the value "3"`},
		{`{"header":{},"kvs":[{"key":"YQ==","value":"MQ==","lease":7},{"key":"Yg==","value":"Mg=="}]}`, Options{},
			`"b" gets the value "2"`},
		{"API_KEY=secret\n", Options{Name: "app.env"}, "a .env file"},
	} {
		f, err := recognise([]byte(c.text), c.o)
		if err != nil {
			t.Errorf("%q is refused with %v, want it accepted", c.text, err)
		} else if !strings.HasSuffix(f.Notice(), c.want) {
			t.Errorf("%q: the notice is %q, want it to end with %q", c.text, f.Notice(), c.want)
		}
	}
}

func TestTruncatedJSON(t *testing.T) {
	for _, text := range []string{`[{"key":"a","value":"1"}`, `[{"key":"a","value":"1"},`, `{"a":"1"`, `{"a":"1","b`} {
		if _, err := recognise([]byte(text), Options{}); err == nil || !strings.Contains(err.Error(), "truncated") {
			t.Errorf("%s: got %v, want an error that the JSON is truncated", text, err)
		}
	}
}
