package main

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// machine returns a description of the machine, the program versions and the runs.
func machine() string {
	text := fmt.Sprintf("%s, %d cores of %s, %s/%s; %s. %d runs of each figure.\n",
		time.Now().Format("2 January 2006"), runtime.NumCPU(),
		processor(), runtime.GOOS, runtime.GOARCH, strings.Join(versions(), ", "), *rounds)
	if b, err := os.ReadFile("/proc/sys/vm/nr_hugepages"); err == nil && strings.TrimSpace(string(b)) == "0" {
		text += "PostgreSQL had no huge pages, and spent part of the time on page faults.\n"
	}
	return text
}

func processor() string {
	b, _ := os.ReadFile("/proc/cpuinfo")
	_, rest, ok := strings.Cut(string(b), "model name")
	if !ok {
		return "unknown kind"
	}
	line, _, _ := strings.Cut(rest, "\n")
	return strings.TrimSpace(strings.TrimLeft(line, "\t :"))
}

// versions returns the versions of the installed candidates.
func versions() (out []string) {
	server, err := pgtest.Program("postgres")
	if err != nil {
		server = "postgres"
	}

	for _, v := range []struct {
		program, arg, name string
	}{{server, "--version", postgresName}, {*bouncer, "--version", pgbouncerName}, {"haproxy", "-v", haproxyName}} {
		said, err := exec.Command(v.program, v.arg).Output()
		if err != nil {
			continue
		}
		for _, word := range strings.Fields(string(said)) {
			if word[0] >= '0' && word[0] <= '9' {
				out = append(out, v.name+" "+word)
				break
			}
		}
	}
	return out
}
