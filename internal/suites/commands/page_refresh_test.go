package commands

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/node"
	"github.com/raftproxy/raftproxy/internal/sandbox/admit"
	"github.com/raftproxy/raftproxy/internal/testing/browser"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

const (
	pageKeys = `{"keys":[{"key":"app/a","value":"first"},{"key":"app/b","value":"vvv","size":201},` +
		`{"key":"other","value":"{\n  \"a\": 1\n}"}]}`
	pageLocks = `{"locks":[{"name":"backup","holder":"host-a","age_seconds":1},` +
		`{"name":"job","holder":"host-b, process 4711","age_seconds":1}],"leases":[{"key":"rate/1","counter":true}]}`
	pageError = `{"sqlstate":"55000","message":"the member is starting"}`
)

// TestStatusPageRefresh checks in a real browser how the status page follows changes. The page's clock and network are
// simulated.
func TestStatusPageRefresh(t *testing.T) {
	need.CI(t)
	t.Parallel()
	program, err := browser.Program()
	need.Installed(t, err)
	admit.Test(t, admit.Nodes)

	url := serveSimulatedPage(t)
	p, err := browser.Open(t.Context(), program, "about:blank")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = p.Close() }()
	if err := p.Emulate(1280, false); err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct {
		name string
		run  func(p simulatedPage)
	}{
		{"capacity", pageCapacity}, {"start", pageStart}, {"suspended", pageSuspended}, {"late", pageLate},
		{"selection", pageSelection}, {"prefix", pagePrefix}, {"lists", pageLists}, {"obstacles", pageObstacles},
		{"selected words", pageSelectedWords}, {"search box", pageSearchBox}, {"banner", pageBanner},
	} {
		t.Run(c.name, func(t *testing.T) {
			page := simulatedPage{t, p}
			page.navigate(fmt.Sprintf("location = %q", url+"/"+c.name))
			c.run(page)
		})
	}
}

// pageCapacity checks that only the node decides whether the table is full.
func pageCapacity(p simulatedPage) {
	p.status(func(s *node.Status) { s.Usage, s.Quota, s.DiskFree = 3<<19, 2<<20, 100<<20 })
	p.shows("#content", "1.5 MiB of 2 MiB (75\u00a0%)")
	p.shows("#write", "The table accepts writes.")

	p.status(func(s *node.Status) { s.ExpiringFault = "expiring values have used up their share" })
	p.shows("#headline.warn", "the table is full for expiring values")
	p.shows("#write.warn", "With limits", "no capacity for new expiring values.")

	p.status(func(s *node.Status) { s.Usage, s.Quota, s.CapacityFault = 2<<20-56, 2<<20, "quota exceeded" })
	p.shows("#headline.warn", "the table is full")
	p.shows("#write.warn", "Only to PostgreSQL", "no capacity for new keys")

	p.status(func(s *node.Status) { s.Usage, s.Quota, s.CapacityFault = 1390<<10, 1000<<10, "quota exceeded" })
	p.shows("#write.warn", "no capacity for new keys.")
}

// pageStart checks a restart after which the table is unchanged.
func pageStart(p simulatedPage) {
	p.respond("/v1/keys", pageError)
	p.status(func(s *node.Status) {
		s.Status = cluster.Status{Number: 1, Quota: s.Quota, StateHash: "0", Members: s.Members}
	})
	p.shows("#content", "not known yet")
	p.hides("body", "0 keys", "app/a")
	p.shows("#more", "could not be loaded: the member is starting")

	p.respond("/v1/keys", pageKeys)
	p.status(func(*node.Status) {})
	p.shows("#keys", "app/a")
	p.hides("body", "could not be loaded", "not known yet")
}

// pageSuspended checks a node that stops responding, even between two responses of one refresh.
func pageSuspended(p simulatedPage) {
	p.eval(`sim.held.add('/readyz')`)
	p.wait(2)
	p.eval(`['/v1/status', '/v1/keys', '/v1/locks'].forEach(path => sim.held.add(path))`)
	p.wait(3)
	for range 25 {
		p.hides("#write", "Yes")
		p.warns("This page may be outdated")
		p.wait(1)
	}
	p.shows("#headline", "This node does not respond")

	p.enter("oth")
	p.shows("#keys", "other")
	p.hides("#keys", "app/")
	p.shows("#more", "Loading")
	checkLayout(p.T, p.page)

	p.eval("sim.release()")
	p.wait(2)
	p.shows("#write", "Yes")
	p.hides("body", "outdated", "Loading")
	p.equal("document.title", "raftproxy, node 1")
}

// pageLate checks the warnings for a node that responds, but whose keys or locks may be outdated.
func pageLate(p simulatedPage) {
	for _, list := range []string{"keys", "locks"} {
		p.eval("sim.held.add('/v1/" + list + "')")
		p.status(func(s *node.Status) { s.Revision++ })
		p.wait(3)
		p.warns("The " + list + " may be outdated")
		p.eval("sim.release()")
		p.hides("body", "outdated")
	}

	p.status(func(s *node.Status) { s.Ready, s.Leader = false, 0 })
	p.warns("The keys may be outdated")
}

// pageSelection checks that the selection and the focus survive changes of other cells, new rows and a new order.
func pageSelection(p simulatedPage) {
	p.eval(`getSelection().selectAllChildren(document.querySelector('#locks tr:last-child').cells[1])`)
	for _, change := range []string{"forEach(l => l.age_seconds = 33)", "reverse()", "reverse()", "shift()"} {
		p.eval("sim.responses['/v1/locks'].locks." + change)
		p.wait(2)
		p.equal("getSelection()", "host-b, process 4711")
		p.equal("Array.from(document.querySelector('#locks').rows, r => r.cells[0].innerText)",
			p.eval("sim.responses['/v1/locks'].locks.map(l => l.name)"))
	}
	p.shows("#locks", "33 s")

	p.eval(`document.querySelector('#keys a').focus()`)
	p.eval(`(text => getSelection().setBaseAndExtent(text, 1, text, 3))(document.activeElement.parentNode.firstChild)`)
	p.respond("/v1/keys", `{"keys":[{"key":"a","value":"w","size":300},{"key":"app/a","value":"second"},`+
		`{"key":"app/b","value":"vvv","size":202}]}`)
	p.status(func(s *node.Status) { s.StateHash = "2" })
	p.equal("document.querySelector('#keys').innerText", "a\tw … all 300 bytes\napp/a\tsecond\napp/b\tvvv … all 202 bytes")
	p.equal("document.activeElement.pathname", "/v1/keys/app%2Fb")
	p.equal("getSelection()", "vv")
}

// pageSelectedWords checks that a selection survives changes elsewhere in its text, and that the text stays current.
func pageSelectedWords(p simulatedPage) {
	const size = "5,029 keys, 1.4 MiB of 256 MiB"
	p.status(func(s *node.Status) { s.Keys, s.Usage = 5029, 1400<<10 })
	p.selectText("#content", size)
	p.status(func(s *node.Status) { s.Keys, s.Usage, s.Revision = 5029, 1400<<10, 7 })
	p.equal("getSelection()", size)
	p.shows("#content", "revision 7.")

	p.selectText("#content", "256 MiB")
	p.status(func(s *node.Status) { s.Keys, s.Usage, s.Revision = 10_000, 30<<20, 88 })
	p.equal("getSelection()", "256 MiB")
	p.equal("document.querySelector('#content').innerText", "10,000 keys, 30 MiB of 256 MiB (12\u00a0%), revision 88.")

	p.status(func(s *node.Status) { s.Problems = []string{"Down. Start a:1 without delay."} })
	p.selectText("#problems", "delay")
	p.status(func(s *node.Status) { s.Problems = []string{"Down. Start b:1 and a:1 without delay."} })
	p.equal("getSelection()", "delay")

	for _, holder := range []string{"a client at 10.0.0.8:%d", "job %d"} {
		wait := func(pids ...int) {
			var waiters []string
			for _, pid := range pids {
				waiters = append(waiters, fmt.Sprintf(`{holder: %q, node: 2, backend_pid: %d}`, fmt.Sprintf(holder, pid+10), pid))
			}
			p.eval("sim.responses['/v1/locks'].locks[0].waiters = [" + strings.Join(waiters, ",") + "]")
			p.wait(2)
		}

		wait(802)
		p.selectText("#locks", "802")
		for _, pids := range [][]int{{802, 803}, {801, 802, 803}, {802, 803, 804}, {802}} {
			wait(pids...)
			p.equal("getSelection()", "802")
			p.equal(`document.querySelector('#locks').innerText.match(/80\d(?=\)$)/gm).join(' ')`,
				strings.Trim(fmt.Sprint(pids), "[]"))
		}
	}
}

// pageSearchBox checks that the focused search box stays in place when the content above it changes, and that the page
// does not follow a box that the user has stopped using, or that is outside the window.
func pageSearchBox(p simulatedPage) {
	const box = "document.querySelector('#prefix')"
	top := func() float64 {
		pixels, err := strconv.ParseFloat(p.eval(box+".getBoundingClientRect().top"), 64)
		if err != nil {
			p.Fatal(err)
		}
		return pixels
	}
	addLocks := func() {
		p.eval(`(locks => { for (let i = 0; i < 5; i++) locks.push({name: 'job' + locks.length, holder: 'a', ` +
			`age_seconds: 1}) })(sim.responses['/v1/locks'].locks)`)
	}

	// With any font, the box must fit into the window, and the page must be long enough to scroll.
	p.eval("document.querySelector('#picture').hidden = true")
	p.eval("document.querySelector('main').style.paddingBottom = '100vh'")

	// The first change happens at the top of the page, where browsers apply no scroll anchoring of their own.
	p.respond("/v1/locks", "{locks: []}")
	p.wait(2)
	p.enter("app/")
	p.eval("scrollTo(0, 0)")
	p.equal(box+".getBoundingClientRect().bottom < innerHeight", "true")
	want := top()
	for _, c := range []struct {
		what   string
		change func()
	}{
		{"five locks", addLocks},
		{"five more locks", addLocks},
		{"outdated locks", func() { p.eval("sim.responses['/v1/locks'].may_be_outdated = true") }},
		{"a cache", func() { p.respond("/v1/caches", `{caches: [{prefix: 'c/', keys: 1, bytes: 1}]}`) }},
		{"problems", func() { p.status(func(s *node.Status) { s.Problems = []string{"One.", "Two."} }) }},
		{"an error of the locks", func() { p.respond("/v1/locks", pageError) }},
		{"an error of the caches", func() { p.respond("/v1/caches", pageError) }},
		{"an error of the status", func() { p.respond("/v1/status", pageError) }},
	} {
		c.change()
		p.wait(2)
		got := top()
		if math.Abs(got-want) > 2 { // scroll positions are rounded
			p.Errorf("after %s, the box has moved from %.0f to %.0f pixels", c.what, want, got)
		}
		want = got
	}

	p.status(func(s *node.Status) { s.Problems = nil })
	p.respond("/v1/locks", "{locks: []}")
	p.wait(30)
	p.eval("scrollTo(0, 0)")
	p.equal(box+".getBoundingClientRect().top < innerHeight", "true")
	addLocks()
	p.wait(2)
	p.equal("scrollY", "0")

	p.enter("app/")
	p.eval("document.querySelector('main').style.paddingTop = '100vh', scrollTo(0, 0)")
	addLocks()
	p.wait(2)
	p.equal("scrollY", "0")
}

// pageBanner checks that the banner does not cover the focused link, even if the banner has several lines.
func pageBanner(p simulatedPage) {
	p.eval(`sim.responses['/v1/keys'].keys = Array.from({length: 40}, (_, i) => ({key: 'k' + i, value: 'v', size: 300}))`)
	p.status(func(s *node.Status) { s.Revision++ })
	p.respond("/v1/status", pageError)

	for _, width := range []int{375, 1280} {
		if err := p.page.Emulate(width, false); err != nil {
			p.Fatal(err)
		}
		p.wait(2)
		p.shows("#banner", "may be outdated")
		p.equal(`(scrollTo(0, 0), Array.from(document.querySelectorAll('#keys a')).filter(link => {
			link.focus()
			return link.getBoundingClientRect().bottom <= document.querySelector('#banner').getBoundingClientRect().top
		}).length)`, "40")
	}
}

// pagePrefix checks a typing error on a slow connection, and that the prefix survives navigation.
func pagePrefix(p simulatedPage) {
	p.enter("app/")
	p.eval(`sim.held.add('/v1/keys')`)
	p.enter("app/x")
	p.enter("app/")
	p.eval("sim.release()")
	p.shows("#keys", "app/a")
	p.hides("#more", "There are none", "Loading")

	for _, steps := range [][]string{{"location.reload()"}, {"location = '/away'", "history.back()"}} {
		for _, step := range steps {
			p.navigate(step)
		}
		p.equal("document.querySelector('#prefix').value", "app/")
		p.hides("#keys", "other")
	}
}

// pageLists checks the links to values, and the failure of the lease list.
func pageLists(p simulatedPage) {
	p.shows("#keys", "vvv … all 201 bytes", `{\n  "a": 1\n} all 12 bytes`)
	p.equal("Array.from(document.querySelectorAll('#keys a'), a => a.pathname)", "/v1/keys/app%2Fb,/v1/keys/other")

	p.shows("body", "1 expiring value")
	p.respond("/v1/locks", pageError)
	p.wait(2)
	p.shows("body", "The leases could not be loaded")
	p.hides("body", "expiring value")
}

// pageObstacles checks the headline for each obstacle. The last of several obstacles is the most severe.
func pageObstacles(p simulatedPage) {
	for _, c := range []struct {
		obstacles []node.Obstacle
		headline  string
	}{
		{[]node.Obstacle{node.MaxClients}, "This node has reached max-clients"},
		{[]node.Obstacle{node.OpenFiles}, "This node has reached its open file limit"},
		{[]node.Obstacle{node.MaxConnections}, "The primary has no free connection"},
		{[]node.Obstacle{node.DiskFull}, "PostgreSQL has reported a full disk"},
		{[]node.Obstacle{node.ReadOnly}, "The primary is read-only"},
		{[]node.Obstacle{node.SynchronousStandby}, "Commits wait for a synchronous standby"},
		{[]node.Obstacle{node.MaxClients, node.ReadOnly}, "The primary is read-only"},
	} {
		p.status(func(s *node.Status) { s.Obstacles = c.obstacles })
		p.shows("#headline.bad", c.headline)
		p.hides("#write", "Yes")
	}
	p.status(func(*node.Status) {})
	p.shows("#headline.good", "Clients can write to the primary")
}

// serveSimulatedPage serves the status page of a healthy node at every path, and returns the server's URL.
func serveSimulatedPage(t *testing.T) string {
	t.Helper()
	page, err := os.ReadFile("../../api/admin/page.html")
	if err != nil {
		t.Fatal(err)
	}
	simulation, err := os.ReadFile("testdata/page_simulation.js")
	if err != nil {
		t.Fatal(err)
	}

	script := fmt.Sprintf(`<script>%s;sim.responses = {'/v1/status': %s, '/v1/keys': %s, '/v1/locks': %s, `+
		`'/v1/caches': {caches: []}, '/readyz': {}}</script><script>`,
		simulation, pageStatus(t, func(*node.Status) {}), pageKeys, pageLocks)
	html := strings.Replace(string(page), "<script>", script, 1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Cache-Control", "no-store") // as the node does
		_, _ = w.Write([]byte(html))
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// pageStatus returns the status of a healthy node as JSON, after change has modified it.
func pageStatus(t *testing.T, change func(*node.Status)) string {
	t.Helper()
	s := pageStates()[0].status
	change(&s)
	text, err := json.Marshal(s)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// simulatedPage is a status page that runs with testdata/page_simulation.js.
type simulatedPage struct {
	*testing.T
	page *browser.Page
}

func (p simulatedPage) eval(expression string) string {
	p.Helper()
	text, err := p.page.Text(expression)
	if err != nil {
		p.Fatalf("%s: %v", expression, err)
	}
	return text
}

// navigate evaluates an expression that leaves the page, and waits until the next page has loaded.
func (p simulatedPage) navigate(expression string) {
	p.Helper()
	// A page that the browser restores from its cache must not count as the page that is being left.
	p.eval(`window.leaving = true, addEventListener('pageshow', e => window.leaving &&= !e.persisted), ` +
		`scheduler.postTask(() => { ` + expression + ` })`)
	poll.For(p.T, expression, func() error {
		state, err := p.page.Text("window.leaving ? 'leaving' : document.readyState")
		if err != nil || state != "complete" {
			return fmt.Errorf("%s, %v", state, err)
		}
		return nil
	})
}

// wait advances the page's clock.
func (p simulatedPage) wait(seconds int) {
	p.Helper()
	for range seconds {
		p.eval("sim.tick(1000)")
	}
}

// respond sets the JSON response for a path.
func (p simulatedPage) respond(path, body string) {
	p.Helper()
	p.eval(fmt.Sprintf("sim.responses[%q] = %s", path, body))
}

// status sets the status as pageStatus does, and waits for a refresh.
func (p simulatedPage) status(change func(*node.Status)) {
	p.Helper()
	p.respond("/v1/status", pageStatus(p.T, change))
	p.wait(2)
}

// enter replaces the prefix.
func (p simulatedPage) enter(prefix string) {
	p.Helper()
	p.eval(`(input => { input.focus(); input.select() })(document.querySelector('#prefix'))`)
	if err := p.page.Type(prefix); err != nil {
		p.Fatal(err)
	}
}

// selectText selects a part of a text node in the element that matches a selector.
func (p simulatedPage) selectText(selector, text string) {
	p.Helper()
	p.eval(fmt.Sprintf(`((root, text) => {
		const texts = document.createTreeWalker(root, NodeFilter.SHOW_TEXT)
		while (!texts.nextNode().data.includes(text));
		const node = texts.currentNode, start = node.data.indexOf(text)
		getSelection().setBaseAndExtent(node, start, node, start + text.length)
	})(document.querySelector(%q), %q)`, selector, text))
}

func (p simulatedPage) equal(expression, want string) {
	p.Helper()
	if got := p.eval(expression); got != want {
		p.Errorf("%s is %q, want %q", expression, got, want)
	}
}

func (p simulatedPage) shows(selector string, parts ...string) {
	p.Helper()
	text := p.eval(fmt.Sprintf("document.querySelector(%q)?.innerText", selector))
	for _, part := range parts {
		if !strings.Contains(text, part) {
			p.Errorf("%s lacks %q: %.300q", selector, part, text)
		}
	}
}

func (p simulatedPage) hides(selector string, parts ...string) {
	p.Helper()
	text := p.eval(fmt.Sprintf("document.querySelector(%q).innerText", selector))
	for _, part := range parts {
		if strings.Contains(text, part) {
			p.Errorf("%s contains %q: %.300q", selector, part, text)
		}
	}
}

// warns checks that the title has a warning, and that the banner is in the window at both ends of a long page.
func (p simulatedPage) warns(text string) {
	p.Helper()
	p.shows("#banner", text)
	p.equal("document.title", "May be outdated: raftproxy, node 1")
	p.equal(`(document.querySelector('main').style.minHeight = '300vh', [0, 1e6].map(y => {
		scrollTo(0, y)
		const box = document.querySelector('#banner')?.getBoundingClientRect()
		return box?.height > 0 && box.top >= 0 && box.bottom <= innerHeight
	}))`, "true,true")
}
