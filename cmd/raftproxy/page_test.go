package main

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

	"github.com/raftproxy/raftproxy/internal/group"
	"github.com/raftproxy/raftproxy/internal/testing/browser"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestStatusPage uses the status page in a real browser, while a member is killed.
func TestStatusPage(t *testing.T) {
	t.Parallel()
	slow(t)
	program, err := browser.Program()
	need.Installed(t, err)
	g := newGroup(t, group.Options{Nodes: 3})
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
		waitFor(t, "the page shows "+what, func() error {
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
	shows("the keys with this prefix", func(page string) bool { return has("app/<b>", script)(page) && !strings.Contains(page, "other") })
	if title, err := p.Text("document.title"); err != nil || title != "raftproxy, node 1" {
		t.Errorf("the title is %q, %v", title, err)
	}
	if err := lost.Kill(); err != nil {
		t.Fatal(err)
	}
	shows("the lost member, and what to do", has("Member 3 at "+lost.Raft+" is not reachable from this node: start it"))
	if err := n.Postgres.Stop(); err != nil {
		t.Fatal(err)
	}
	shows("that PostgreSQL is down", has("Not ready.", "PostgreSQL at "+n.Postgres.Addr()+" takes no clients from this node: ", "The table still works"))
	checkLayout(t, p)
	if err := n.Postgres.Restart(t.Context()); err != nil {
		t.Fatal(err)
	}
	shows("that PostgreSQL is back", func(page string) bool {
		return has("Ready.", n.Postgres.Addr()+" takes clients")(page) && !strings.Contains(page, "takes no clients")
	})
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}
	shows("that the node is gone", has("This node does not answer."))
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	shows("that the node is back", func(page string) bool { return has("leads")(page) && !strings.Contains(page, "does not answer") })
}

// checkLayout checks that all columns fit into a phone's window, and that all text has enough contrast.
func checkLayout(t *testing.T, p *browser.Page) {
	t.Helper()
	for _, width := range []int{375, 1280} {
		for _, dark := range []bool{false, true} {
			if err := p.Emulate(width, dark); err != nil {
				t.Fatal(err)
			}
			right, err := p.Text(`Math.max(document.documentElement.scrollWidth, ...Array.from(document.querySelectorAll('th, td'), c => c.getBoundingClientRect().right))`)
			if err != nil {
				t.Fatal(err)
			}
			if pixels, err := strconv.ParseFloat(right, 64); err != nil || pixels > float64(width) {
				t.Errorf("the page takes %s of %d pixels", right, width)
			}
			lowest, err := p.Text(lowestContrast)
			if err != nil {
				t.Fatal(err)
			}
			ratio, text, _ := strings.Cut(lowest, " ")
			if contrast, err := strconv.ParseFloat(ratio, 64); err != nil || contrast < 4.5 {
				t.Errorf("width %d, dark %v: contrast %s of %q", width, dark, ratio, text)
			}
		}
	}
}

// lowestContrast is a script that finds the text with the least contrast to its background, by the formula of WCAG 2.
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

// TestStatusPageOnSlowLine reads the page of a table with large values through a slow line, such as an SSH tunnel.
func TestStatusPageOnSlowLine(t *testing.T) {
	t.Parallel()
	slow(t)
	program, err := browser.Program()
	need.Installed(t, err)
	n := newGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	mustPsql(t, n.URL(), "select raftable('large/' || i, repeat('v', 200000)) from generate_series(1, 101) i")
	p, err := browser.Open(t.Context(), program, "http://"+slowLine(t, n.Admin, 100_000)+"/")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = p.Close() }()
	waitFor(t, "the page shows truncated values", func() error {
		page, err := p.Text("document.body?.innerText")
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(page, "vvv … all 196 KiB") || !strings.Contains(page, "These are the first 100.") || strings.Contains(page, "does not answer") {
			return fmt.Errorf("%.1000s", page)
		}
		return nil
	})
	checkLayout(t, p)
	if err := p.Click("#keys a"); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the complete value", func() error {
		if size, err := p.Text("document.body?.innerText.length"); err != nil || size != "200000" {
			return fmt.Errorf("%s characters, %v", size, err)
		}
		return nil
	})
}

// slowLine forwards connections to an address. All responses together get rate bytes per second.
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
