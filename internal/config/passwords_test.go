package config

import "testing"

// TestMayHavePassword checks that lines of .pgpass are concealed, but addresses with many colons are not.
func TestMayHavePassword(t *testing.T) {
	for text, want := range map[string]bool{
		"db1:5432:shop:app:secret":          true,
		"db1:port:shop:app:secret":          true,
		"*:*:*:app:secret":                  true,
		"db1:5432:my shop:app:secret":       true,
		"db:5432:abc:def:1234":              true,
		`\:\:1:5432:shop:app:secret`:        true,
		"[::1]:5432:shop:app:secret":        true,
		"/run/postgresql:*:shop:app:secret": true,

		"a:1,b:2,c:3,d:4,e:5":                        false,
		"fd00:1:2:3:4:5:6:7":                         false,
		"fd00:1:2:3:4:5:6:7:7001":                    false,
		"[fe80::1:2:3%eth0]:8001":                    false,
		"1=[fd00::1:1]:7001,2=[::ffff:1.2.3.4]:7001": false,
		"[[fd00::1:1]:6432 [fd00::1:2]:6432]":        false,
		"http://[fd00::1:1]:8008,http://db2:8008":    false,
	} {
		if got := MayHavePassword(text); got != want {
			t.Errorf("MayHavePassword(%q) is %v, want %v", text, got, want)
		}
	}
}
