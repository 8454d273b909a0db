package install

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// TestSharedSettings checks that the first machines and a later one get the settings, in any style of YAML.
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

// TestReleasedFolders checks that the folders of a released init still yield the same settings and manifests.
// testdata/released has their lists of machines, their passwords, and the manifests of their bundles. It has no keys,
// so the certificates come from a new folder.
func TestReleasedFolders(t *testing.T) {
	for _, kind := range []string{"plain", "patroni"} {
		dir := t.TempDir()
		must(0, os.CopyFS(dir, os.DirFS("testdata/released/"+kind)))
		g := must(folder(dir).readGroup())
		current := newGroup(t, g.Patroni, append(slices.Clone(three), "db4=10.0.1.4")...)
		for _, certificates := range g.kinds() {
			must(0, os.Rename(filepath.Join(current, certificates), filepath.Join(dir, certificates)))
		}
		must(Init(Request{Dir: dir}))

		for _, m := range g.Machines {
			var want manifest
			must(0, decodeStrictly(must(os.ReadFile(filepath.Join(dir, m.Name+".yaml"))), &want))
			got := must(ReadBundle(BundlePath(dir, m))).manifest
			want.Generation++ // the folder had no bundles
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

func TestSharedAddress(t *testing.T) {
	t.Setenv("RAFTPROXY_CLIENT_TLS", "require") // it would need a certificate, but does not apply to the service
	dir := newGroup(t, false, three...)
	write(t, filepath.Join(dir, sharedFile), "metrics-listen: 10.0.0.2:9001\nupstream: 10.0.0.1:5432\n")
	expectWarnings(t, Request{Dir: dir}, "metrics-listen has the address of db2")
}

func TestLostTableRole(t *testing.T) {
	dir, h := newGroup(t, false, three...), newHost(t, "10.0.0.1")
	for i, text := range []string{"", "table-role: a", "table-role: b", ""} {
		write(t, filepath.Join(dir, sharedFile), text)
		must(Init(Request{Dir: dir}))
		if opens := must(Unpack(filepath.Join(dir, "db1.tar"), h, Options{})).OpensTable; opens != (i == 3) {
			t.Errorf("bundle %d opens the table: %v", i, opens)
		}
	}
}
