package install

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// TestSharedSettings checks that the original machines, and one that is added later, get the shared settings, in any
// style of YAML.
func TestSharedSettings(t *testing.T) {
	for _, text := range []string{
		"# ours\ntable-role: 0500\nlisten: 0.0.0.0:6433 # PgBouncer has 6432\nclient-cidrs:\n- 10.0.0.0/8",
		"---\n  table-role: '0500'\r\n  listen: 0.0.0.0:6433\r\n  client-cidrs: [10.0.0.0/8]\r\n...\n",
		`{"table-role": "0500", "listen": "0.0.0.0:6433", "client-cidrs": ["10.0.0.0/8"]}`,
	} {
		for _, patroni := range []bool{false, true} {
			dir := newGroup(t, patroni, three...)
			write(t, filepath.Join(dir, sharedFile), text)
			if !must(Init(Request{Dir: dir})).Changed || must(Init(Request{Dir: dir})).Changed {
				t.Errorf("%q: want new bundles from the first run only", text)
			}
			must(Init(Request{Dir: dir, Machines: []string{"db4=10.0.0.4"}}))

			for _, n := range []string{"1", "4"} {
				h := newHost(t, "10.0.0."+n)
				must(Unpack(filepath.Join(dir, "db"+n+".tar"), h, Options{}))
				var got struct {
					Number string   `yaml:"node-id"`
					Role   string   `yaml:"table-role"`
					Listen string   `yaml:"listen"`
					CIDRs  []string `yaml:"client-cidrs"`
				}
				err := yaml.Unmarshal(must(os.ReadFile(h.path(NodeSettings))), &got)
				if err != nil || got.Number != n || got.Role != "0500" || got.Listen != "0.0.0.0:6433" ||
					!slices.Equal(got.CIDRs, []string{"10.0.0.0/8"}) {
					t.Errorf("%q: db%s has the settings %+v (%v)", text, n, got, err)
				}
			}
		}
	}
}

func TestEmptySharedSettings(t *testing.T) {
	dir := newGroup(t, false, three...)
	for _, text := range []string{"", "# table-role: raftable\n", "{}\n"} {
		write(t, filepath.Join(dir, sharedFile), text)
		if must(Init(Request{Dir: dir})).Changed {
			t.Errorf("%q changes the bundles", text)
		}
	}
}

func TestSharedSettingsAreChecked(t *testing.T) {
	dir := newGroup(t, true, three...)
	for text, words := range map[string]string{
		"\ntable_role: a\n":              `settings.yaml: line 2: unknown setting "table_role"`,
		"table-role: a\ntable-role: b\n": "already set in line 1",
		"- table-role\n":                 "expected settings",
		"node-id: 1\n":                   "init writes the setting node-id",
		"upstream: 10.0.0.1:5432\n":      "init writes the setting upstream",
		"client-tls-key: ''\n":           "the node on db1 would not start",
	} {
		write(t, filepath.Join(dir, sharedFile), text)
		expectRefusal(t, dir, words, func() error {
			_, err := Init(Request{Dir: dir, Machines: []string{"db4=10.0.0.4"}, Renew: []string{Members}})
			return err
		})
	}
}

// releasedGroupDir runs Init on a copy of a directory that a released program has written. testdata/released has the
// lists of machines, the passwords, and the bundles' manifests. It has no keys, so the certificates come from a new
// directory.
func releasedGroupDir(t *testing.T, kind string) (string, *group) {
	dir := t.TempDir()
	must(0, os.CopyFS(dir, os.DirFS("testdata/released/"+kind)))
	g := must(groupDir(dir).readGroup())
	current := newGroup(t, g.Patroni, append(slices.Clone(three), "db4=10.0.1.4")...)
	for _, certificates := range g.kinds() {
		must(0, os.Rename(filepath.Join(current, certificates), filepath.Join(dir, certificates)))
	}
	must(Init(Request{Dir: dir}))
	return dir, g
}

// TestReleasedDirectories checks that directories which a released version of init has written still yield the same
// settings and manifests.
func TestReleasedDirectories(t *testing.T) {
	for _, kind := range []string{"plain", "patroni", "patroni-v2"} {
		dir, g := releasedGroupDir(t, kind)
		for _, m := range g.Machines {
			var want manifest
			must(0, decodeStrictly(must(os.ReadFile(filepath.Join(dir, m.Name+".yaml"))), &want))
			got := must(ReadBundle(BundlePath(dir, m))).manifest
			// The expected manifest was copied from the released directory. Init has written the bundles again since,
			// which increments the generation number.
			want.Generation++
			for name := range want.Checksums {
				if strings.HasSuffix(name, ".crt") || strings.HasSuffix(name, ".key") {
					want.Checksums[name] = got.Checksums[name]
				}
			}
			if got, want := string(must(yaml.Marshal(got))), string(must(yaml.Marshal(want))); got != want {
				t.Errorf("%s: the manifest of %s is\n%s\nwant\n%s", kind, m.Name, got, want)
			}
		}
	}
}

// TestThirdTemplates checks version 3 of Init's templates. A new group must get the Patroni settings that this version
// adds. A machine that was set up with older templates must accept new secrets from a group directory of version 3.
func TestThirdTemplates(t *testing.T) {
	current := newGroup(t, true, three...)
	settings := must(flatten(bundleOf(current, "db1").Files[PatroniSettings]))
	for path, want := range map[string]string{"use_unix_socket": "true", "basebackup/checkpoint": "fast"} {
		if got := settings["/bootstrap/dcs/postgresql/"+path]; got != want {
			t.Errorf("%s is %q, want %q", path, got, want)
		}
	}

	for _, kind := range []string{"patroni", "patroni-v2"} {
		old, _ := releasedGroupDir(t, kind)
		h := newHost(t, "10.0.0.1")
		must(Unpack(filepath.Join(old, "db1.tar"), h, Options{}))
		write(t, filepath.Join(old, versionFile), filesIn(current)[versionFile])
		if _, err := Unpack(filepath.Join(replaced(t, old), "db1.tar"), h, Options{ReplaceSecrets: true}); err != nil {
			t.Errorf("%s: %v", kind, err)
		}
	}
}

// TestLoginWithoutPatroni checks that a group without Patroni has the password of the raftproxy role. A released
// directory gets that password as soon as its nodes need it, and then keeps it.
func TestLoginWithoutPatroni(t *testing.T) {
	password := func(dir string) string {
		return must(flatten(bundleOf(dir, "db2").Files[NodeSettings]))["/upstream-password"]
	}
	wantStored := func(dir string) {
		t.Helper()
		if got, stored := password(dir), filesIn(dir)[passwordsDir+"/raftproxy"]; got == "" || got+"\n" != stored {
			t.Errorf("the bundle has the password %q, and the directory %q", got, stored)
		}
	}
	wantStored(newGroup(t, false, three...))

	dir, _ := releasedGroupDir(t, "plain")
	initWith := func(settings string) Result {
		write(t, filepath.Join(dir, sharedFile), settings)
		return must(Init(Request{Dir: dir}))
	}
	initWith("table-role: raftable\nupstream-password: ours\n")
	if _, has := filesIn(dir)[versionFile]; has || password(dir) != "ours" {
		t.Errorf("with the operator's password, the directory is migrated: %v; the bundle has %q", has, password(dir))
	}
	if _, has := filesIn(replaced(t, dir))[passwordScript]; has {
		t.Error("new secrets replace the operator's password in PostgreSQL")
	}

	h := newHost(t, "10.0.0.2")
	if r := initWith("table-role: raftable\n"); !r.Login {
		t.Error("Init does not ask for the raftproxy role")
	}
	wantStored(dir)
	must(Unpack(filepath.Join(dir, "db2.tar"), h, Options{}))
	if r := must(Init(Request{Dir: dir})); r.Changed {
		t.Error("a second run changes the bundles")
	}

	next := replaced(t, dir)
	wantStored(next)
	must(Unpack(filepath.Join(next, "db2.tar"), h, Options{ReplaceSecrets: true}))
	script := filesIn(next)[passwordScript]
	if password(next) == password(dir) || strings.Count(script, "ALTER ROLE") != 1 {
		t.Errorf("new secrets must change one password, but the script is:\n%s", script)
	}
}

func TestSharedAddress(t *testing.T) {
	// This setting would need a certificate. It must be ignored, since this environment is not the service's.
	t.Setenv("RAFTPROXY_CLIENT_TLS", "require")
	dir := newGroup(t, false, three...)
	write(t, filepath.Join(dir, sharedFile), "metrics-listen: 10.0.0.2:9001\nupstream: 10.0.0.1:5432\n")
	expectWarnings(t, Request{Dir: dir}, "metrics-listen has the address of db2")
}

func TestRemovedSettings(t *testing.T) {
	dir, h := newGroup(t, false, three...), newHost(t, "10.0.0.1")
	expect := func(settings string, want ...string) {
		t.Helper()
		write(t, filepath.Join(dir, sharedFile), settings)
		must(Init(Request{Dir: dir}))

		var got []string
		must(Unpack(filepath.Join(dir, "db1.tar"), h, Options{Force: true, Removing: func(setting string) {
			got = append(got, setting)
			if !slices.Contains(settingNames(must(os.ReadFile(h.path(NodeSettings)))), setting) {
				t.Errorf("%s is reported after its removal, so an interruption would lose the warning", setting)
			}
		}}))
		if !slices.Equal(got, want) {
			t.Errorf("a bundle with %q removes %q, want %q", settings, got, want)
		}
	}

	expect("{table-role: a, client-cidrs: [10.0.0.0/8]}")
	expect("{table-role: '', client-cidrs: []}", "client-cidrs", "table-role")
	expect("{table-role: a, client-cidrs: [10.0.0.0/8]}")
	expect("table-role: b", "client-cidrs")

	edit(t, h.path(NodeSettings), "node-id:", "max-clients: 7\nnode-id:")
	expect("table-role: b") // Unpack keeps the edited file
	expect("", "max-clients", "table-role")

	remove(t, dir, "db2") // after a removal, the join setting replaces the peers setting
	expect("")
}

func TestMisspelledSharedFile(t *testing.T) {
	dir := newGroup(t, false, three...)
	file := filepath.Join(dir, "settings.yml")
	write(t, file, "table-role: raftable\n")
	expectWarnings(t, Request{Dir: dir}, file+" is ignored")
	expectWarnings(t, Request{Dir: filepath.Join(t.TempDir(), "group"), Replaces: dir}, file+" is ignored")
}
