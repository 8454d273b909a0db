// Command gets compares gets from shared memory with other in-memory tables. The client package, the C library, LMDB
// and Go maps take turns in one run. The command prints the CPU time of each get in nanoseconds.
package main

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/shm"
)

func main() {
	each := flag.Duration("time", 300*time.Millisecond, "duration of each contender's turn in a round")
	rounds := flag.Int("rounds", 3, "number of rounds; the result is the median")
	postgres := flag.String("postgres", "",
		"URL of a server with the extension; compare only gets in PL/pgSQL with lookups by primary key")
	flag.Parse()

	var err error
	if *postgres != "" {
		err = inPostgres(*postgres, *rounds)
	} else {
		err = run(*each, *rounds)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// inPostgres runs loops in PL/pgSQL that read 1000 keys, from the replicated table and from a PostgreSQL
// table.
func inPostgres(url string, rounds int) error {
	ctx := context.Background()
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close(ctx) }()

	loop := func(name, get string) string {
		return "CREATE FUNCTION pg_temp." + name +
			"() RETURNS float8 LANGUAGE plpgsql AS $$ DECLARE got text; begun timestamptz := clock_timestamp(); BEGIN " +
			"FOR i IN 1..100000 LOOP " +
			get + "; END LOOP; RETURN extract(epoch FROM clock_timestamp() - begun) * 10000; END $$;"
	}
	_, err = conn.Exec(ctx, "CREATE TEMP TABLE other (key text PRIMARY KEY, value text); "+
		"INSERT INTO other SELECT 'bench/' || i, i FROM generate_series(0, 999) AS i; ANALYZE other;"+
		"SELECT raftable(key, value) FROM other;"+
		loop("ours", "got := raftable('bench/' || i % 1000)")+
		loop("theirs", "SELECT value INTO got FROM other WHERE key = 'bench/' || i % 1000"))
	if err != nil {
		return err
	}

	for range rounds {
		var ours, theirs float64
		if err := conn.QueryRow(ctx, "SELECT pg_temp.ours(), pg_temp.theirs()").Scan(&ours, &theirs); err != nil {
			return err
		}
		fmt.Printf("raftable(key) %.0f ns, by primary key %.0f ns: %.1f times\n", ours, theirs, theirs/ours)
	}
	return nil
}

// setting is a row of the result.
type setting struct {
	keys    int
	readers int
	waits   bool // each get has to wait for the value of the previous one
	sets    int  // sets per second
}

func run(each time.Duration, rounds int) error {
	dir, err := os.MkdirTemp("/dev/shm", "gets")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()

	program := filepath.Join(dir, "gets")
	build := exec.Command("gcc", "-O2", "-Icapi", "bench/gets/c/gets.c", "capi/segment.c", "capi/calls.c", "-llmdb",
		"-lpthread", "-o", program)
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("run this at the top of the repository, with liblmdb-dev installed: %w\n%s", err, out)
	}

	fmt.Print("| keys | readers | sets/s | C | Go | Go map | with RWMutex | sync.Map | LMDB |\n" +
		"|---|---|---|---|---|---|---|---|---|\n")
	for _, keys := range []int{1000, 100_000, 1_000_000} {
		c, err := newContest(dir, program, keys)
		if err != nil {
			return err
		}
		for _, s := range []setting{
			{readers: 1}, {readers: 1, waits: true}, {readers: 2}, {readers: 8}, {readers: 1, sets: 10_000},
		} {
			s.keys = keys
			if err := c.row(s, each, rounds); err != nil {
				return err
			}
		}
		c.close()
	}
	return nil
}

// contest has a table of each kind, all with the same contents.
type contest struct {
	dir, program string
	w            *shm.Writer
	r            *shm.Reader
	segment      string
	plain        map[string][]byte
	mu           sync.RWMutex
	locked       map[string][]byte
	shared       *sync.Map
	index        uint64
}

func newContest(dir, program string, keys int) (*contest, error) {
	c := &contest{
		dir:     filepath.Join(dir, "lmdb"),
		program: program,
		segment: filepath.Join(dir, "table"),
		plain:   map[string][]byte{},
		locked:  map[string][]byte{},
		shared:  &sync.Map{},
	}

	if err := os.Mkdir(c.dir, 0o700); err != nil {
		return nil, err
	}
	if out, err := exec.Command(program, "load", c.dir, strconv.Itoa(keys)).CombinedOutput(); err != nil {
		return nil, fmt.Errorf("%w: %s", err, out)
	}

	var err error
	c.w, err = shm.Create(shm.Options{Path: c.segment})
	if err != nil {
		return nil, err
	}
	for i := range keys {
		key := "k" + strconv.Itoa(i)
		value := fmt.Appendf(nil, "value-%010d", i)
		c.index++
		if err := c.w.Set(c.index, []byte(key), value); err != nil {
			return nil, err
		}
		c.plain[key] = value
		c.locked[key] = value
		c.shared.Store(key, value)
	}

	c.w.Commit(c.index)
	if err := c.w.Publish(); err != nil {
		return nil, err
	}
	c.r, err = shm.Open(c.segment)
	return c, err
}

func (c *contest) close() {
	_ = c.r.Close()
	_ = c.w.Close()
	_ = os.RemoveAll(c.dir)
}

func (c *contest) row(s setting, each time.Duration, rounds int) error {
	store := func(i int) {
		c.index++
		_ = c.w.Set(c.index, fmt.Appendf(nil, "k%d", i), fmt.Appendf(nil, "value-%010d", i))
		c.w.Commit(c.index)
	}

	inC := func(kind, path string, set func(int)) func() (float64, error) {
		return func() (float64, error) {
			defer beside(s, set)()
			wait := "0"
			if s.waits {
				wait = "1"
			}
			out, err := exec.Command(c.program, kind, path, strconv.Itoa(s.keys), strconv.Itoa(s.readers),
				strconv.FormatInt(each.Milliseconds(), 10), wait, strconv.Itoa(s.sets)).CombinedOutput()
			if err != nil {
				return 0, fmt.Errorf("%w: %s", err, out)
			}
			return strconv.ParseFloat(strings.TrimSpace(string(out)), 64)
		}
	}

	inGo := func(get func(dst []byte, key string, raw []byte) []byte, set func(int)) func() (float64, error) {
		return func() (float64, error) {
			defer beside(s, set)()
			return read(s, each, get), nil
		}
	}

	value := func(i int) []byte { return fmt.Appendf(nil, "value-%010d", i) }
	contenders := []func() (float64, error){
		inC("raftable", c.segment, store),
		inGo(func(dst []byte, _ string, raw []byte) []byte { dst, _ = c.r.Get(dst, raw); return dst }, store),
		inGo(func(dst []byte, key string, _ []byte) []byte { return append(dst, c.plain[key]...) }, nil),
		inGo(func(dst []byte, key string, _ []byte) []byte {
			c.mu.RLock()
			defer c.mu.RUnlock()
			return append(dst, c.locked[key]...)
		}, func(i int) {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.locked["k"+strconv.Itoa(i)] = value(i)
		}),
		inGo(func(dst []byte, key string, _ []byte) []byte {
			v, _ := c.shared.Load(key)
			return append(dst, v.([]byte)...)
		}, func(i int) { c.shared.Store("k"+strconv.Itoa(i), value(i)) }),
		inC("lmdb", c.dir, nil),
	}

	took := make([][]float64, len(contenders))
	for range rounds {
		for i, contender := range contenders {
			ns, err := contender()
			if err != nil {
				return err
			}
			took[i] = append(took[i], ns)
		}
	}

	readers := strconv.Itoa(s.readers)
	if s.waits {
		readers += ", waits"
	}
	fmt.Printf("| %d | %s | %d |", s.keys, readers, s.sets)
	for i := range took {
		slices.Sort(took[i])
		fmt.Printf(" %.0f |", took[i][rounds/2])
	}
	fmt.Println()
	return nil
}

// beside sets keys in the background until the returned function is called.
func beside(s setting, set func(int)) (end func()) {
	if set == nil || s.sets == 0 {
		return func() {}
	}

	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		begin := time.Now()
		for done := 0; ; time.Sleep(time.Millisecond) {
			for ; done < int(time.Since(begin).Seconds()*float64(s.sets)); done++ {
				set(done % s.keys)
			}
			select {
			case <-stop:
				return
			default:
			}
		}
	}()
	return func() { close(stop); <-stopped }
}

// read runs goroutines that get keys, each in its own random order. It returns the CPU time of each get in
// nanoseconds. The goroutines run on the same CPUs as the threads of the C program, because the CPUs of
// virtual machines differ in speed.
func read(s setting, each time.Duration, get func(dst []byte, key string, raw []byte) []byte) float64 {
	const stride = 48
	var stop atomic.Bool
	var total atomic.Int64
	var ready, ended sync.WaitGroup
	start := make(chan struct{})

	for i := range s.readers {
		ready.Add(1)
		ended.Go(func() {
			runtime.LockOSThread() // never unlocked, so the thread ends with the goroutine
			var where unix.CPUSet
			where.Set(runtime.NumCPU() - 1 - i%runtime.NumCPU())
			_ = unix.SchedSetaffinity(0, &where)

			raw := make([]byte, 0, s.keys*stride)
			keys := make([]string, s.keys)
			for i, n := range rand.Perm(s.keys) {
				from := len(raw)
				raw = fmt.Appendf(raw, "k%d", n)
				keys[i] = string(raw[from:])
				raw = raw[:from+stride]
			}

			buf := make([]byte, 0, 64)
			for i, key := range keys { // map all pages, as in a long-running program
				buf = get(buf[:0], key, raw[i*stride:i*stride+len(key)])
			}

			ready.Done()
			<-start
			gets, at := 0, 0
			for !stop.Load() {
				for range 100 {
					buf = get(buf[:0], keys[at], raw[at*stride:at*stride+len(keys[at])])
					at++
					if s.waits {
						at += int(buf[0] >> 7) // always 0, but the CPU has to wait for the value
					}
					if at >= s.keys {
						at = 0
					}
				}
				gets += 100
			}
			total.Add(int64(gets))
		})
	}

	ready.Wait()
	begin := time.Now()
	close(start)
	time.Sleep(each)
	stop.Store(true)
	took := time.Since(begin)
	ended.Wait()
	return float64(took.Nanoseconds()) * float64(min(s.readers, runtime.NumCPU())) / float64(total.Load())
}
