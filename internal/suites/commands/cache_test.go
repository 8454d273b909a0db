package commands

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

func runCache(t *testing.T, n *group.Node, args ...string) e2e.Result {
	t.Helper()
	return e2e.Run(t, []string{"RAFTPROXY_ADMIN=" + n.Admin}, append([]string{"cache"}, args...)...)
}

func awaitCaches(t *testing.T, n *group.Node, want string) {
	t.Helper()
	poll.For(t, "the list of caches is "+want, func() error {
		if r := runCache(t, n); r.Code != 0 || r.Out != want {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
}

// TestCache checks that cache prefixes which are added or removed through one node are listed by another node, and that
// invalid prefixes are refused.
func TestCache(t *testing.T) {
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3, OneServer: true, Args: e2e.PatientSets})
	one, two, three := g.Nodes()[0], g.Nodes()[1], g.Nodes()[2]
	const none = "There are no caches, so nothing is evicted.\n"
	runCache(t, one).Check(t, 0, none, "")
	runCache(t, one, "--json").Check(t, 0, "{\n  \"caches\": []\n}\n", "")
	runCache(t, one, "add", "").Check(t, 2, "", "the prefix must not be empty")
	runCache(t, one, "add", "c").Check(t, 1, "", `the prefix "c" does not end with /`)
	runCache(t, one, "add", strings.Repeat("x", 512)+"/").Check(t, 1, "", "22001")
	runCache(t, one, "remove", "c/").Check(t, 1, "", `there is no cache with the prefix "c/"`)

	e2e.MustPsql(t, one.URL(), "SELECT raftable_expiring('c/a', '123', '1h'), raftable_expiring('c/p+/b', '1', '1h'), "+
		"raftable('c/permanent', 'v'), raftable_lease('c/lease', 'v', '1h'), raftable_expiring('session/a', 'v', '1h')")
	// Repeat the command until it prints no warning. That is safe, since adding the same cache again changes nothing.
	poll.For(t, "add has no warning", func() error {
		const want = "The group may now evict expiring values under \"c/\". This prefix has 2 such values, with 13 bytes.\n"
		if r := runCache(t, one, "add", "c/"); r.Code != 0 || r.Out != want || r.ErrOut != "" {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})

	if err := three.Kill(); err != nil {
		t.Fatal(err)
	}
	poll.For(t, "add names the lost member", func() error {
		const want = `{"prefix":"c/p+/","keys":1,"bytes":7,"unreachable":[3]}`
		r := runCache(t, one, "add", "c/p+/", "--json")
		if strings.Join(strings.Fields(r.Out), "") != want {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
	awaitCaches(t, two, "PREFIX   KEYS  BYTES\n\"c/\"     2     13\n\"c/p+/\"  1     7\n")

	checkCacheRefusals(t, one)
	runCache(t, one, "remove", "c/p+/").Check(t, 0,
		"The prefix \"c/p+/\" was removed from the caches. No value was deleted.\n", `the cache "c/" covers them`)
	awaitMention(t, one, "/v1/caches", `{"caches":[{"prefix":"c/","keys":2,"bytes":13}]}`, true)
	runCache(t, one, "remove", "c/", "--json").Check(t, 0, "{\n  \"prefix\": \"c/\"\n}\n", "")
	awaitCaches(t, two, none)
	e2e.WaitForOutput(t, two.URL(), "SELECT count(*) FROM raftable()", "5")
}

// checkCacheRefusals sends requests that must not change the caches.
func checkCacheRefusals(t *testing.T, n *group.Node) {
	t.Helper()
	for _, c := range []struct {
		query, site string
		want        int
	}{
		{"", "same-origin", http.StatusBadRequest},
		{"?prefix=c/&force=true", "same-origin", http.StatusBadRequest},
		{"?prefix=%FF/", "same-origin", http.StatusBadRequest},
		{"?prefix=c/", "cross-site", http.StatusForbidden},
	} {
		for _, method := range []string{http.MethodPut, http.MethodDelete} {
			req, err := http.NewRequestWithContext(t.Context(), method, "http://"+n.Admin+"/v1/caches"+c.query, nil)
			if err != nil {
				t.Fatal(err)
			}
			req.Header.Set("Sec-Fetch-Site", c.site)
			resp, err := http.DefaultClient.Do(req)
			if err != nil {
				t.Fatal(err)
			}
			_ = resp.Body.Close()
			if resp.StatusCode != c.want {
				t.Errorf("%s %q, %s: got %d, want %d", method, c.query, c.site, resp.StatusCode, c.want)
			}
		}
	}
}

// TestRestoredCacheEvicts restores a backup with a cache, and then floods that cache with four times the quota. The
// restored group must evict pages to accept new ones.
func TestRestoredCacheEvicts(t *testing.T) {
	t.Parallel()
	n := e2e.NewGroup(t, group.Options{Nodes: 1, Args: func(n *group.Node) []string {
		return append(e2e.PatientSets(n), "--quota=2MiB")
	}}).Nodes()[0]
	e2e.MustPsql(t, n.URL(), "SELECT raftable('cache/permanent', 'v'), raftable_lease('cache/lease', 'v', '1h'), "+
		"raftable_expiring('cache/limit', '5', '1h')")
	if r := runCache(t, n, "add", "cache/"); r.Code != 0 {
		t.Fatalf("add failed: %+v", r)
	}

	backup := filepath.Join(t.TempDir(), "backup")
	if r := e2e.Run(t, nil, "backup", backup, "--admin", n.Admin); r.Code != 0 {
		t.Fatalf("the backup failed: %+v", r)
	}
	if err := errors.Join(n.Stop(), os.RemoveAll(n.DataDir())); err != nil {
		t.Fatal(err)
	}
	if r := e2e.Run(t, nil, append([]string{"restore", backup}, n.Args()[1:]...)...); r.Code != 0 {
		t.Fatalf("the restore failed: %+v", r)
	}
	if err := errors.Join(n.Start(t.Context()), n.WaitReady(t.Context())); err != nil {
		t.Fatal(err)
	}
	awaitCaches(t, n, "PREFIX    KEYS  BYTES\n\"cache/\"  1     12\n")
	awaitMention(t, n, "/metrics", "raftproxy_evictions_total 0\n", true)

	// The write of a cached page is refused with 53400 while the eviction lags behind. The test retries it, so that
	// every page enters the table once.
	const pages = 400
	client := e2e.ConnectTo(t, n.URL())
	page := strings.Repeat("p", 20<<10)
	for i := range pages {
		poll.For(t, "the cache accepts a page", func() error {
			_, err := client.Try(fmt.Sprintf("SELECT raftable_expiring('cache/page/%d', '%s', '1h')", i, page))
			if err != nil && e2e.StateOf(err) != "53400" {
				t.Fatal(err)
			}
			return err
		})
		client.Run(fmt.Sprintf("SELECT raftable_expiring('session/%d', '%s', '1h')", i, page[:500]))
	}

	const others = "SELECT count(*) FROM raftable() WHERE key NOT LIKE 'cache/page/%'"
	e2e.WaitForOutput(t, n.URL(), others, fmt.Sprint(pages+3))
	e2e.WaitForOutput(t, n.URL(),
		fmt.Sprintf("SELECT raftable('cache/page/0') IS NULL AND raftable('cache/page/%d') IS NOT NULL", pages-1), "t")

	_, metrics := e2e.HTTPGet(t, n, "/metrics")
	evictions := regexp.MustCompile(`(?m)^raftproxy_evictions_total .*`).FindString(metrics)
	if !regexp.MustCompile(` 3\d\d$`).MatchString(evictions) {
		t.Errorf("got %q, want 300 to 399, because the quota holds fewer than 100 pages", evictions)
	}
	awaitMention(t, n, "/metrics", "raftproxy_refused_writes_total 0\n", true)
	r := e2e.Run(t, nil, "status", "--admin", n.Admin)
	if r.Code != 0 || regexp.MustCompile(`PROBLEM.*(quota|memory|capacity)`).MatchString(r.Out) {
		t.Errorf("status: got %+v, want no problem with the capacity", r)
	}
}
