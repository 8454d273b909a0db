package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"
)

// repeatAttr duplicates need.RepeatAttr, because only tests may import package need.
const repeatAttr = "repeat"

// result describes a run of a top-level test, with its subtests.
type result struct {
	Package, Test string
	Seconds       float64  // until its last subtest has ended
	Repeat        bool     // it has done less than it does at the level CI
	Skipped       []string // names of the skipped tests, with their last messages
	Failed        []string // names of the failed tests, with the first line of each message

	began time.Time
}

const module = "github.com/raftproxy/raftproxy/"

func (r result) shortPackage() string {
	return strings.TrimPrefix(r.Package, module)
}

// event is a line of "go test -json".
type event struct {
	Time                               time.Time
	Action, Package, Test, Output, Key string
}

// running holds the state of a package whose tests have not finished yet.
type running struct {
	output  map[string][]string // by running test; "" is the package itself
	results map[string]*result  // by running top-level test
	stray   []string            // output that has followed the last line of a passed or skipped test
}

// progressInterval is how often parse prints a line with the names of the running packages.
const progressInterval = 30 * time.Second

// parse reads the output of "go test -json". To out, it prints the output of failed tests and one line for each
// package. To progress, it periodically prints the names of the running packages. It returns an error if anything has
// failed, or if the run is incomplete.
func parse(in io.Reader, out, progress io.Writer) (results []result, err error) {
	packages := make(map[string]*running)
	ended := 0
	var reported time.Time
	show := func(lines ...string) { _, _ = io.WriteString(out, strings.Join(lines, "")) }

	for lines := bufio.NewReader(in); ; {
		line, readErr := lines.ReadString('\n')
		if readErr != nil {
			show(line)
			break
		}

		var e event
		if json.Unmarshal([]byte(line), &e) != nil {
			show(line) // from make, or from a program that it runs
			continue
		}
		if e.Package == "" {
			show(e.Output) // from the compiler
			continue
		}

		p := packages[e.Package]
		if p == nil {
			p = &running{output: make(map[string][]string), results: make(map[string]*result)}
			packages[e.Package] = p
		}

		if reported.IsZero() {
			reported = e.Time
		} else if e.Time.Sub(reported) >= progressInterval {
			reported = e.Time
			names := strings.Join(slices.Sorted(maps.Keys(packages)), ", ")
			names = strings.ReplaceAll(names, module, "")
			_, _ = fmt.Fprintf(progress, "...\t%d tests have ended; running: %s\n", len(results), names)
		}

		switch {
		case e.Action == "output":
			if !strings.HasPrefix(e.Output, "=== ") && e.Output != "PASS\n" {
				p.output[e.Test] = append(p.output[e.Test], e.Output)
			}
		case e.Test != "":
			if e.Action == "fail" {
				show(p.output[e.Test]...)
			}
			if r := p.update(e); r != nil {
				results = append(results, *r)
			}
		case e.Action == "pass", e.Action == "fail", e.Action == "skip":
			if e.Action == "fail" {
				show(p.stray...)
				err = errors.Join(err, fmt.Errorf("%s has failed", e.Package))
			}
			// After a panic or a timeout, the reason is usually in the output of a test that has not ended.
			for _, test := range slices.Backward(slices.Sorted(maps.Keys(p.output))) {
				if e.Action != "skip" {
					show(p.output[test]...)
				}
			}
			delete(packages, e.Package)
			ended++
		}
	}

	if len(packages) > 0 || ended == 0 {
		err = errors.Join(err, errors.New("the tests have not run to their end"))
	}
	return results, err
}

// message matches the first line of a message that a test has logged.
var message = regexp.MustCompile(`^ {4}\S+\.go:\d+: `)

// lastLine matches the last line of a test that has passed or was skipped.
var lastLine = regexp.MustCompile(`^ *--- (PASS|SKIP): `)

// update handles an event of a test. If a top-level test has ended, update returns its result.
func (p *running) update(e event) *result {
	top, _, isSubtest := strings.Cut(e.Test, "/")
	r := p.results[top]
	if r == nil {
		r = &result{Package: e.Package, Test: top}
		p.results[top] = r
	}

	switch e.Action {
	case "run", "cont": // a parallel test continues when it is its turn
		if !isSubtest {
			r.began = e.Time
		}
	case "attr":
		r.Repeat = r.Repeat || e.Key == repeatAttr
	case "pass", "fail", "skip":
		if e.Action == "skip" {
			why := ""
			if output := p.output[e.Test]; len(output) > 1 { // the last line is "--- SKIP"
				why = strings.TrimSpace(output[len(output)-2])
			}
			r.Skipped = append(r.Skipped, e.Test+": "+why)
		}

		for _, line := range p.output[e.Test] {
			if e.Action == "fail" && message.MatchString(line) {
				r.Failed = append(r.Failed, fmt.Sprintf("%s: %.300s", e.Test, strings.TrimSpace(line)))
			}
		}

		// If one parallel test crashes the process after another has ended, Go attributes the crash to the ended test.
		if i := slices.IndexFunc(p.output[e.Test], lastLine.MatchString); i >= 0 {
			p.stray = append(p.stray, p.output[e.Test][i+1:]...)
		}

		delete(p.output, e.Test)
		if !isSubtest {
			r.Seconds = e.Time.Sub(r.began).Seconds()
			delete(p.results, top)
			return r
		}
	}
	return nil
}
