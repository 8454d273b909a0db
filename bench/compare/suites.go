package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
)

// forward measures the cost of the proxy for clients that do not use the table.
func (b *bench) forward() error { return b.forwarding(b.all, "simple,extended,prepared", "1,8,32") }

// encrypted measures the effect of TLS between clients and proxies. HAProxy and the bare relay are excluded,
// because they do not support the way in which PostgreSQL clients request TLS.
func (b *bench) encrypted() error {
	var all []candidate
	for _, c := range b.all {
		c.tls = c.pid != 0
		if c.name != haproxyName && c.name != relayName {
			all = append(all, c)
		}
	}

	b.printf("`PGSSLMODE=require pgbench -S`:\n\n")
	if err := b.forwarding(all, "simple,extended,prepared", "1,8,32"); err != nil {
		return err
	}

	b.printf("\nThe same with a new connection for each transaction (`pgbench -C`):\n\n")
	logins := slices.Clone(all)
	for i := range logins {
		logins[i].logins = true
	}
	if err := b.forwarding(logins, "simple", "1,8"); err != nil {
		return err
	}

	b.printf("\nBulk transfers with TLS:\n\n")
	b.bulkHead(all)
	if err := b.copyRows(all); err != nil {
		return err
	}
	if err := b.readRows(all, "SELECT * FROM bulk"); err != nil {
		return err
	}

	b.printf("\n")
	return b.idleSessions("with TLS", true, "", 18)
}

// forwarding compares each raftproxy with the better one of the other proxies, and with PostgreSQL alone.
func (b *bench) forwarding(all []candidate, modes, clients string) error {
	headings := []string{"throughput, other proxies = 1", "CPU time, other proxies = 1", "throughput, no proxy = 1"}
	for _, c := range all {
		if c.other {
			headings = append(headings, c.name+": throughput", "CPU time", "no proxy = 1")
		}
	}
	return b.table(all, modes, clients, headings, func(_ string, r []result) (bars []bar) {
		for i, c := range all {
			if c.name == raftproxyName || c.other {
				bars = append(bars, against(all, r[i], r)...)
			}
		}
		return bars
	})
}

// against compares a raftproxy with the other proxies and with PostgreSQL.
func against(all []candidate, ours result, r []result) []bar {
	var tps, cpu bar
	for i, c := range all {
		if c.name == pgbouncerName || c.name == haproxyName {
			tps = worse(tps, atLeast(1, ours.tps, r[i].tps))
			cpu = worse(cpu, atMost(1, ours.cpu, r[i].cpu))
		}
	}
	return []bar{tps, cpu, atLeast(0, ours.tps, r[0].tps)} // r[0] has the results of PostgreSQL
}

// local compares gets that raftproxy answers from its table with lookups by primary key in PostgreSQL.
func (b *bench) local() error {
	postgres, raftproxy := b.all[0], b.all[1]
	var err error
	postgres.scripts, err = b.scripts("postgres", "SELECT value FROM kv WHERE key = '%d'",
		"SELECT value FROM kv WHERE key = :key")
	if err != nil {
		return err
	}
	raftproxy.scripts, err = b.scripts("raftproxy", "SELECT raftable('%d')", "SELECT raftable(:key)")
	if err != nil {
		return err
	}

	b.printf("`SELECT raftable(…)` through raftproxy, and `SELECT value FROM kv " +
		"WHERE key = …` in PostgreSQL without a proxy:\n\n")
	bars := map[string]float64{"simple": 5, "extended": 3.5, "prepared": 3.5}
	return b.table([]candidate{postgres, raftproxy}, "simple,prepared", "8,32",
		[]string{"gets per second, look-ups = 1"}, func(mode string, r []result) []bar {
			return []bar{atLeast(bars[mode], r[1].tps, r[0].tps)}
		})
}

// joined compares calls whose key is joined in SQL with calls whose key is a parameter.
func (b *bench) joined() error {
	for i, call := range []string{"SELECT raftable(%s)", "SELECT raftable_add(%s, 1)"} {
		var all []candidate
		for j, key := range []string{":key", "'1' || :key"} {
			// Additions need other keys than gets, whose values are not numbers.
			script := fmt.Sprintf("\\set key random(1, 9) + %d\n"+call+";\n", i*10*keys, key)
			file := filepath.Join(b.dir, fmt.Sprintf("joined-%d-%d.sql", i, j))
			if err := os.WriteFile(file, []byte(script), 0o644); err != nil {
				return err
			}

			c := b.all[1]
			c.name = []string{"plain", "joined"}[j]
			c.scripts = func(string) []string { return []string{file} }
			all = append(all, c)
		}

		if i > 0 {
			b.printf("\n")
		}
		b.printf("`"+call+"` and the same with `$1` alone:\n\n", "'1' || $1")
		err := b.table(all, "extended", "8", []string{"throughput, plain key = 1"}, func(_ string, r []result) []bar {
			return []bar{atLeast(0.8, r[1].tps, r[0].tps)}
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// rewrite measures statements with a call in a condition, and compares them with the same statements with a constant.
// PostgreSQL evaluates both conditions.
func (b *bench) rewrite() error {
	const constant, call = "SELECT key FROM kv WHERE value = 'value %d'", "SELECT key FROM kv WHERE value = raftable('%d')"
	all := []candidate{b.all[1], b.all[1]}
	all[0].name, all[1].name = "constant", "call"
	for i, text := range []string{constant, call} {
		var err error
		all[i].scripts, err = b.scripts("rewrite-"+strconv.Itoa(i), text, "")
		if err != nil {
			return err
		}
	}

	b.printf("`SELECT key FROM kv WHERE value = raftable('7')` and the same with `'value 7'`, both through raftproxy:\n\n")
	return b.table(all, "simple,prepared", "8,32", []string{"time of the call, constant = 1"},
		func(_ string, r []result) []bar {
			return []bar{atMost(1.25, r[0].tps, r[1].tps)}
		})
}

// lock measures transactions that only acquire one lock, for which all clients compete. It compares each raftproxy with
// an advisory lock in PostgreSQL.
func (b *bench) lock() error {
	var all []candidate
	var headings []string
	for i, c := range b.all {
		call := fmt.Sprintf("raftable_lock('%d', 60000)", i) // a suspended candidate may hold its own lock
		switch {
		case c.name == postgresName:
			call = "pg_advisory_xact_lock(1)"
		case c.name == raftproxyName:
			headings = append(headings, "throughput, advisory lock = 1")
		case c.other:
			headings = append(headings, c.name+": throughput")
		default:
			continue
		}

		file := filepath.Join(b.dir, fmt.Sprintf("lock-%d.sql", i))
		if err := os.WriteFile(file, []byte("BEGIN;\nSELECT "+call+";\nCOMMIT;\n"), 0o644); err != nil {
			return err
		}
		c.scripts = func(string) []string { return []string{file} }
		all = append(all, c)
	}

	b.printf("`BEGIN`, `SELECT raftable_lock(…)` and `COMMIT` through raftproxy, " +
		"and the same with `pg_advisory_xact_lock` without a proxy:\n\n")
	return b.table(all, "simple", "1,8", headings, func(_ string, r []result) (bars []bar) {
		for _, ours := range r[1:] {
			bars = append(bars, atLeast(0, ours.tps, r[0].tps))
		}
		return bars
	})
}

// texts is the number of different query strings, each with another key. They represent the query strings of
// an application.
const texts = 10

// scripts writes scripts for pgbench. text is the statement for the mode simple, with %d in place of a key's number.
// parameter is the statement for the other modes, with the variable :key. If it is "", all modes use text.
func (b *bench) scripts(name, text, parameter string) (func(mode string) []string, error) {
	var constants, parameters []string
	for i := range texts {
		constants = append(constants, filepath.Join(b.dir, fmt.Sprintf("%s-%d.sql", name, i)))
		if err := os.WriteFile(constants[i], []byte(fmt.Sprintf(text, i+1)+";\n"), 0o644); err != nil {
			return nil, err
		}
	}

	if parameter != "" {
		file := filepath.Join(b.dir, name+".sql")
		script := fmt.Sprintf("\\set key random(1, %d)\n%s;\n", keys, parameter)
		if err := os.WriteFile(file, []byte(script), 0o644); err != nil {
			return nil, err
		}
		parameters = []string{file}
	}

	return func(mode string) []string {
		if mode == "simple" || parameters == nil {
			return constants
		}
		return parameters
	}, nil
}
