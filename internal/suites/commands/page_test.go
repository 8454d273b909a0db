package commands

import (
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/node"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/browser"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestStatusPage checks in a real browser that the status page shows the group, also with a full table and during
// outages. It then checks the page with several simulated states.
func TestStatusPage(t *testing.T) {
	need.CI(t)
	t.Parallel()
	program, err := browser.Program()
	need.Installed(t, err)

	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	n, lost := g.Nodes()[0], g.Nodes()[2]
	const script = `<img src=x onerror="document.title='run'">`
	for key, value := range map[string]string{"app/a": script, "app/<b>": "1", "other": "2"} {
		if err := n.Client().Set(t.Context(), key, []byte(value)); err != nil {
			t.Fatal(err)
		}
	}

	p, err := browser.Open(t.Context(), program, "http://"+n.Admin+"/")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = p.Close() }()

	shows := func(what string, good func(page string) bool) {
		t.Helper()
		poll.For(t, "the page shows "+what, func() error {
			page, err := p.Text("document.body?.innerText")
			if err != nil {
				t.Fatal(err)
			}
			if !good(page) {
				return errors.New(page)
			}
			return nil
		})
	}
	has := func(parts ...string) func(string) bool {
		return func(page string) bool {
			for _, part := range parts {
				if !strings.Contains(page, part) {
					return false
				}
			}
			return true
		}
	}

	if _, err := n.Client().SetWriters(t.Context(), "billing/", "accountants"); err != nil {
		t.Fatal(err)
	}
	shows("an access rule", has("billing/", "accountants", "(everybody)"))
	shows("members, leader and keys", has("Ready.", "leads", n.Raft, lost.Raft, "3 keys", "app/<b>", script, "other"))

	if err := p.Click("#prefix"); err != nil {
		t.Fatal(err)
	}
	if err := p.Type("app/"); err != nil {
		t.Fatal(err)
	}
	shows("the keys with this prefix", func(page string) bool {
		return has("app/<b>", script)(page) && !strings.Contains(page, "other")
	})
	if title, err := p.Text("document.title"); err != nil || !strings.HasSuffix(title, "raftproxy, node 1") {
		t.Errorf("the title is %q (%v), want it unchanged by the script in a value", title, err)
	}

	if err := n.Client().SetExpiring(t.Context(), "<i>pages/a", []byte(strings.Repeat("v", 3000)), time.Hour); err != nil {
		t.Fatal(err)
	}
	if _, err := n.Client().AddCache(t.Context(), "<i>pages/"); err != nil {
		t.Fatal(err)
	}
	shows("a cache", func(page string) bool {
		return has("Caches", "<i>pages/ 1 3 KiB")(strings.Join(strings.Fields(page), " "))
	})

	checkFullTable(t, p, n)

	if err := lost.Kill(); err != nil {
		t.Fatal(err)
	}
	shows("the lost member, and what to do", has("Member 3 at "+lost.Raft+" is not reachable from this node: start it"))

	if err := n.Postgres.Stop(); err != nil {
		t.Fatal(err)
	}
	shows("that PostgreSQL is down", has("Not ready.",
		"PostgreSQL at "+n.Postgres.Addr()+" is not accepting connections from this node: ", "The table still works"))
	checkLayout(t, p)
	if err := n.Postgres.Restart(t.Context()); err != nil {
		t.Fatal(err)
	}
	shows("that PostgreSQL is back", func(page string) bool {
		return has("Ready.", "Can clients reach PostgreSQL?", n.Postgres.Addr()+" accepts clients")(page) &&
			!strings.Contains(page, "not accepting connections")
	})

	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}
	shows("that the node is gone", has("This node does not respond"))
	second := g.Nodes()[1]
	if err := errors.Join(second.Kill(), n.Start(t.Context())); err != nil {
		t.Fatal(err)
	}
	shows("that the node has no table yet", has("not known yet", "The keys could not be loaded"))
	if err := second.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	shows("that the node is back", func(page string) bool {
		return has("leads", "4 keys", "app/<b>")(page) && !strings.Contains(page, "does not respond") &&
			!strings.Contains(page, "could not be loaded")
	})

	checkPageStates(t, p, n.Admin)
}

// checkFullTable lowers the quota to just above the usage, so that no new key fits, and then restores it.
func checkFullTable(t *testing.T, p *browser.Page, n *group.Node) {
	t.Helper()
	var s node.Status
	if err := n.Client().Status(t.Context(), &s); err != nil {
		t.Fatal(err)
	}
	// Make the cached value permanent, so that no eviction frees space.
	if err := n.Client().Set(t.Context(), "<i>pages/a", []byte(strings.Repeat("v", 3000))); err != nil {
		t.Fatal(err)
	}

	// showsWithQuota returns the text of all answers.
	showsWithQuota := func(quota int64, want string) (text string) {
		t.Helper()
		if err := n.Client().SetLimit(t.Context(), cluster.LimitQuota, quota, false); err != nil {
			t.Fatal(err)
		}
		poll.For(t, "the page shows "+want, func() (err error) {
			text, err = p.Text("document.querySelector('#answers').innerText")
			if err != nil || !strings.Contains(text, want) {
				return fmt.Errorf("%q, %v", text, err)
			}
			return nil
		})
		return text
	}
	// These quotas are less than 80% used, but too small for a new expiring value, and then for any key of 1 KiB.
	for _, c := range []struct {
		free int64
		want string
	}{{1200, "no capacity for new expiring values"}, {1000, "no capacity for new keys"}} {
		if text := showsWithQuota(s.Usage+c.free, c.want); !strings.Contains(text, "% of its quota") {
			t.Errorf("with %d free bytes, the page has no problem with the quota: %q", c.free, text)
		}
	}

	showsWithQuota(s.Usage+56, "The table has no capacity for new keys")
	if err := n.Client().Set(t.Context(), "x", []byte("y")); err == nil || !strings.Contains(err.Error(), "quota") {
		t.Errorf("a set in the full table: got %v, want the quota's error", err)
	}

	const advice = "config set quota 1MiB"
	showsWithQuota(s.Usage+56, advice)
	if text := showsWithQuota(s.Quota, "The table accepts writes."); strings.Contains(text, advice) {
		t.Errorf("the page advises lowering the raised quota: %q", text)
	}
}

// brokenWords is a script that lists the words and addresses that are wrapped onto two lines, although they would fit
// on one.
const brokenWords = `(() => {
	const found = [], texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), range = new Range()
	while (texts.nextNode()) {
		if (!texts.currentNode.parentElement.checkVisibility()) continue
		for (const word of texts.currentNode.data.matchAll(/\S+:\d+|\w+/g)) {
			range.setStart(texts.currentNode, word.index)
			range.setEnd(texts.currentNode, word.index + word[0].length)
			if (word[0].length < 30 && new Set(Array.from(range.getClientRects(), r => r.top)).size > 1) found.push(word[0])
		}
	}
	return found
})()`

// checkLayout checks that all columns fit into a phone's window without broken words, and that all text has enough
// contrast.
func checkLayout(t *testing.T, p *browser.Page) {
	t.Helper()
	for _, width := range []int{375, 1280} {
		for _, dark := range []bool{false, true} {
			if err := p.Emulate(width, dark); err != nil {
				t.Fatal(err)
			}

			right, err := p.Text(`Math.max(document.documentElement.scrollWidth, ...Array.from(document.querySelectorAll('th, ` +
				`td'), c => c.getBoundingClientRect().right))`)
			if err != nil {
				t.Fatal(err)
			}
			if pixels, err := strconv.ParseFloat(right, 64); err != nil || pixels > float64(width) {
				t.Errorf("the page takes %s of %d pixels", right, width)
			}
			if broken, err := p.Text(brokenWords); err != nil || broken != "" {
				t.Errorf("width %d: broken words %q, %v", width, broken, err)
			}

			lowest, err := p.Text(lowestContrast)
			if err != nil {
				t.Fatal(err)
			}
			ratio, text, _ := strings.Cut(lowest, " ")
			if contrast, err := strconv.ParseFloat(ratio, 64); err != nil || contrast < 4.5 {
				t.Errorf("width %d, dark %v: contrast %s of %q, want at least 4.5", width, dark, ratio, text)
			}
		}
	}
}

// lowestContrast is a script that finds the text with the least contrast to its background, by the formula of WCAG 2.
//
//nolint:lll // raw string
const lowestContrast = `(() => {
	const canvas = document.createElement('canvas').getContext('2d', { willReadFrequently: true })
	const light = colours => { // luminance of colours on top of each other
		canvas.clearRect(0, 0, 1, 1)
		for (const c of colours) { canvas.fillStyle = c; canvas.fillRect(0, 0, 1, 1) }
		const [r, g, b] = Array.from(canvas.getImageData(0, 0, 1, 1).data, v => (v /= 255) <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4)
		return 0.2126 * r + 0.7152 * g + 0.0722 * b
	}
	const probe = document.body.appendChild(document.createElement('i'))
	probe.style.color = 'Canvas'
	const page = getComputedStyle(probe).color
	probe.remove()
	const found = []
	for (const e of document.body.querySelectorAll('*')) {
		const own = Array.from(e.childNodes).filter(n => n.nodeType === Node.TEXT_NODE).map(n => n.data.trim()).join('')
		if (!e.checkVisibility() || e.matches('script') || !own && !e.matches('input')) continue
		const behind = []
		for (let a = e; a; a = a.parentElement) behind.unshift(getComputedStyle(a).backgroundColor)
		behind.unshift(page)
		const [low, high] = [light(behind), light([...behind, getComputedStyle(e).color])].sort((a, b) => a - b)
		found.push([(high + 0.05) / (low + 0.05), own])
	}
	return found.length < 20 ? '0 too few texts' : found.sort((a, b) => a[0] - b[0])[0].join(' ')
})()`

// TestStatusPageOnSlowLine checks that the status page works over a slow connection, such as an SSH tunnel. It must
// truncate large values, and load a complete value on request.
func TestStatusPageOnSlowLine(t *testing.T) {
	need.CI(t)
	t.Parallel()
	program, err := browser.Program()
	need.Installed(t, err)
	n := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	e2e.MustPsql(t, n.URL(), "select raftable('large/' || i, repeat('v', 200000)) from generate_series(1, 101) i")

	p, err := browser.Open(t.Context(), program, "http://"+slowLine(t, n.Admin, 100_000)+"/")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = p.Close() }()

	poll.For(t, "the page shows truncated values", func() error {
		page, err := p.Text("document.body?.innerText")
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(page, "vvv … all 196 KiB") || !strings.Contains(page, "These are the first 100.") ||
			strings.Contains(page, "does not respond") {
			return fmt.Errorf("%.1000s", page)
		}
		return nil
	})

	checkLayout(t, p)
	if err := p.Click("#keys a"); err != nil {
		t.Fatal(err)
	}
	poll.For(t, "the complete value", func() error {
		if size, err := p.Text("document.body?.innerText.length"); err != nil || size != "200000" {
			return fmt.Errorf("%s characters, %v", size, err)
		}
		return nil
	})
}

// slowLine forwards connections to an address. It limits all responses together to the given rate in bytes per second.
func slowLine(t *testing.T, to string, rate int) (address string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })

	var line sync.Mutex
	forward := func(client net.Conn) {
		defer func() { _ = client.Close() }()
		server, err := net.Dial("tcp", to)
		if err != nil {
			return
		}
		defer func() { _ = server.Close() }()
		go func() {
			_, _ = io.Copy(server, client)
			_ = server.Close()
		}()
		packet := make([]byte, 1500)
		for {
			size, err := server.Read(packet)
			if err != nil {
				return
			}
			line.Lock()
			time.Sleep(time.Duration(size) * time.Second / time.Duration(rate))
			line.Unlock()
			if _, err := client.Write(packet[:size]); err != nil {
				return
			}
		}
	}

	go func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			go forward(client)
		}
	}()
	return l.Addr().String()
}
