package main

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sys/child"
)

// storeTools is the directory that internal/tools/stores.sh fills.
const storeTools = "/var/cache/raftproxy-stores"

var turnTime time.Duration

func turnFlags(flags *flag.FlagSet) {
	flags.DurationVar(&turnTime, "time", time.Second, "length of one turn")
}

// rate lets clients repeat a call for turnTime, and returns the calls per second.
func rate(clients int, call func(client int) error) (float64, error) {
	var calls atomic.Int64
	var running errgroup.Group
	began := time.Now()
	for client := range clients {
		running.Go(func() error {
			for time.Since(began) < turnTime {
				if err := call(client); err != nil {
					return err
				}
				calls.Add(1)
			}
			return nil
		})
	}
	err := running.Wait()
	return float64(calls.Load()) / time.Since(began).Seconds(), err
}

// medianRates returns the median rate of each call.
func medianRates(rounds, clients int, calls ...func(client int) error) ([]float64, error) {
	return medianTurns(rounds, len(calls), func(i int) (float64, error) { return rate(clients, calls[i]) })
}

// medianTurns returns the median rate of n candidates. They take turns, after one turn that does not count.
func medianTurns(rounds, n int, turn func(candidate int) (float64, error)) ([]float64, error) {
	rates := make([][]float64, n)
	for range 1 + rounds {
		for i := range n {
			one, err := turn(i)
			if err != nil {
				return nil, err
			}
			rates[i] = append(rates[i], one)
		}
	}

	var medians []float64
	for _, all := range rates {
		medians = append(medians, slices.Sorted(slices.Values(all[1:]))[rounds/2])
	}
	return medians, nil
}

// startedServer is a program that startServer has started.
type startedServer struct {
	cmd     *exec.Cmd
	process *child.Process
	address string
}

// startServer starts the program that command returns for a free port, and returns its address once it listens. The
// program runs until the benchmark has ended.
func (t *trial) startServer(command func(port string) *exec.Cmd) (address string, err error) {
	port, err := pgtest.FreePort()
	if err != nil {
		return "", err
	}
	cmd := command(strconv.Itoa(port))
	cmd.Stderr = os.Stderr
	process, err := child.Start(cmd, syscall.SIGTERM)
	if err != nil {
		return "", fmt.Errorf(`%w: run "make setup"`, err)
	}
	t.cleanups = append(t.cleanups, func() error { _ = process.Stop(syscall.SIGTERM, time.Minute); return nil })

	address = fmt.Sprint("127.0.0.1:", port)
	t.servers = append(t.servers, startedServer{cmd, process, address})
	for ; process.Running(); time.Sleep(20 * time.Millisecond) {
		if c, err := net.Dial("tcp", address); err == nil {
			return address, c.Close()
		}
	}
	return "", fmt.Errorf("%s has ended", cmd.Path)
}

// startRedis starts a Redis server with further arguments.
func (t *trial) startRedis(args ...string) (address string, err error) {
	dir, err := os.MkdirTemp("", "redis")
	if err != nil {
		return "", err
	}
	t.cleanups = append(t.cleanups, func() error { return os.RemoveAll(dir) })

	return t.startServer(func(port string) *exec.Cmd {
		usual := []string{"--bind", "127.0.0.1", "--port", port, "--dir", dir, "--save", ""}
		return exec.Command(storeTools+"/python/bin/redis-server", append(usual, args...)...)
	})
}

// redisClient sends commands whose words need no quotes.
type redisClient struct {
	conn net.Conn
	in   *bufio.Reader
}

// send sends commands together, and returns the first line of the last reply.
func (c redisClient) send(commands ...string) (reply string, err error) {
	if _, err := io.WriteString(c.conn, strings.Join(commands, "\r\n")+"\r\n"); err != nil {
		return "", err
	}
	for range commands {
		reply, err = c.in.ReadString('\n')
		if err != nil || reply[0] == '-' {
			return "", errors.Join(err, errors.New(reply))
		}
		if hasValue := reply[0] == '$' && reply[1] != '-'; hasValue {
			_, err = c.in.ReadString('\n')
		}
	}
	return strings.TrimSpace(reply), err
}

// startDurableRedis starts a primary and two replicas that sync each write, and returns clients of the primary.
func (t *trial) startDurableRedis(clients int, args ...string) (all []redisClient, err error) {
	durable := []string{"--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"}
	durable = append(durable, args...)
	primary, err := t.startRedis(durable...)
	host, port, _ := net.SplitHostPort(primary)
	for i := 0; i < 2 && err == nil; i++ {
		_, err = t.startRedis(append(durable, "--replicaof", host, port)...)
	}
	if err != nil {
		return nil, err
	}

	for range clients {
		c, err := t.dialRedis(primary)
		if err != nil {
			return nil, err
		}
		all = append(all, c)
	}
	if replicas, err := all[0].send("SET ready 1", "WAIT 2 60000"); replicas != ":2" {
		return nil, errors.Join(err, errors.New("the replicas of Redis have not connected"))
	}
	return all, nil
}

// besideRedis compares plain calls through a follower with a Redis that has two replicas, and waits for one of them.
func besideRedis(ctx context.Context, t *trial) error {
	const mostClients = 64
	g, err := t.start(ctx, group.Options{Nodes: 3})
	if err != nil {
		return err
	}
	leader, err := g.Leader(ctx)
	if err != nil {
		return err
	}
	redis, err := t.startDurableRedis(mostClients)
	if err != nil {
		return err
	}
	ours := make([]*pgx.Conn, mostClients)
	for i := range ours {
		ours[i], err = pgx.Connect(ctx, g.After(leader).URL())
		if err != nil {
			return err
		}
		defer func() { _ = ours[i].Close(ctx) }()
	}

	value := strings.Repeat("v", 100)
	key := func(client int) string { return "k" + strconv.Itoa(client) }
	t.row("CALL\tCLIENTS\tRAFTPROXY\tREDIS\tREDIS = 1")
	for _, c := range []struct {
		name, sql string
		commands  []string // %s is the key
	}{
		{"write that expires", "SELECT raftable_expiring($1, '" + value + "', '1 hour')",
			[]string{"SET %s " + value + " EX 3600", "WAIT 1 0"}},
		{"linearizable get", "SELECT raftable($1, timeout_ms => 5000)", []string{"GET %s"}},
		{"local get", "SELECT raftable($1)", []string{"GET %s"}},
	} {
		withSQL := func(client int) error {
			_, err := ours[client].Exec(ctx, c.sql, key(client))
			return err
		}
		withRedis := func(client int) error {
			_, err := redis[client].send(append([]string{fmt.Sprintf(c.commands[0], key(client))}, c.commands[1:]...)...)
			return err
		}

		for _, clients := range []int{1, mostClients} {
			rates, err := medianRates(t.rounds, clients, withSQL, withRedis)
			if err != nil {
				return fmt.Errorf("%s: %w", c.name, err)
			}
			t.row("%s\t%d\t%.0f\t%.0f\t%.2f", c.name, clients, rates[0], rates[1], rates[0]/rates[1])
		}
	}
	return nil
}
