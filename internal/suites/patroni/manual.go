package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

// manual has the settings that the manual prints.
type manual struct {
	node    string // raftproxy.yaml in docs/install.md
	patroni string // config.yml in docs/install.md
	pooler  string // pgbouncer.ini in docs/patroni.md
}

// readManual reads the settings from the checkout that contains the working directory.
func readManual() (manual, error) {
	const (
		nodeFile    = `cat >>? /etc/raftproxy/raftproxy.yaml <<END\n(.*?\n)END\n`
		patroniFile = `cat > /etc/patroni/config.yml <<END\n(.*?\n)END\n`
	)
	var failed error
	block := func(page, heading, pattern string) string {
		text, err := readBlock(page, heading, pattern)
		failed = errors.Join(failed, err)
		return text
	}

	found := manual{
		node:    block("install.md", "Install raftproxy", nodeFile) + block("install.md", "With Patroni", nodeFile),
		patroni: block("install.md", "With Patroni", patroniFile),
		pooler:  block("patroni.md", "PgBouncer", "```ini\n(.*?)```"),
	}
	if failed != nil {
		return manual{}, failed
	}

	for _, text := range []string{found.node, found.patroni} {
		if err := yaml.Unmarshal([]byte(text), new(object)); err != nil {
			return manual{}, fmt.Errorf("the settings in docs/install.md are not valid: %w\n%s", err, text)
		}
	}
	return found, nil
}

// readBlock returns the submatch of a pattern, which must occur once in a section of a page.
func readBlock(page, heading, pattern string) (string, error) {
	root, err := findCheckout()
	if err != nil {
		return "", err
	}
	text, err := os.ReadFile(filepath.Join(root, "docs", page))
	if err != nil {
		return "", err
	}

	_, rest, _ := strings.Cut(string(text), "\n## "+heading+"\n")
	body, _, _ := strings.Cut(rest, "\n## ")
	found := regexp.MustCompile("(?s)"+pattern).FindAllStringSubmatch(body, -1)
	if len(found) != 1 {
		return "", fmt.Errorf("the section %q of docs/%s has %d blocks that match %q, but needs exactly one",
			heading, page, len(found), pattern)
	}
	return found[0][1], nil
}

// findCheckout returns the nearest directory with go.mod, from the working directory upwards.
func findCheckout() (string, error) {
	root, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for ; root != "/"; root = filepath.Dir(root) {
		if _, err := os.Stat(filepath.Join(root, "go.mod")); err == nil {
			return root, nil
		}
	}
	return "", errors.New("cannot read the manual's settings: run this program in a checkout")
}

// localize adapts the addresses, paths and passwords in a block of the manual to a machine.
func (c *cluster) localize(m *machine, block string) string {
	return strings.NewReplacer(
		"$n", strconv.Itoa(m.number),
		"10.0.0.", fmt.Sprintf("10.77.%d.", c.subnet),
		":2379", fmt.Sprint(":", storePort),
		"/etc/raftproxy", c.certs(""),
		"/etc/patroni", c.certs(""),
		"/etc/pgbouncer", m.dir,
		"/run/postgresql", m.dir,
		"/var/lib/raftproxy", m.raftDir(),
		"/var/lib/postgresql/patroni", m.dataDir(),
		"password-1", password,
		"password-2", password,
		"password-3", password,
		"password-4", password,
	).Replace(block)
}

// object is an object in JSON or YAML.
type object = map[string]any

// parse returns the settings in a block of YAML, for a machine.
func (c *cluster) parse(m *machine, block string) (settings object) {
	_ = yaml.Unmarshal([]byte(c.localize(m, block)), &settings) // readManual has checked it
	return settings
}

// section returns a nested object, or nil if there is none.
func section(settings object, path ...string) object {
	for _, name := range path {
		settings, _ = settings[name].(object)
	}
	return settings
}
