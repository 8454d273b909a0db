package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/raftproxy/raftproxy/client"
)

func Example() {
	table, err := client.Open(segmentPath()) // "raftproxy status" prints the path
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = table.Close() }()

	if err := table.Set(context.Background(), []byte("mode"), []byte("dark")); err != nil {
		log.Fatal(err)
	}
	value, found := table.Get(nil, []byte("mode"))
	fmt.Println(string(value), found)
	// Output: dark true
}

// After a timeout or a broken connection, the outcome of a write can be unknown.
func ExampleError() {
	table, err := client.Open(segmentPath())
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = table.Close() }()

	sum, err := table.Add(context.Background(), []byte("orders"), 1, 0)
	var failure *client.Error
	switch {
	case err == nil:
		fmt.Println("counted:", sum)
	case errors.As(err, &failure) && !failure.Unknown():
		fmt.Println("not counted, so a retry is safe:", failure.State, failure.Message)
	default:
		fmt.Println("the outcome is unknown, so a retry could count twice:", err)
	}
	// Output: counted: 1
}

func ExampleTable_Add() {
	table, err := client.Open(segmentPath())
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = table.Close() }()

	for range 3 { // allow two requests an hour
		requests, err := table.Add(context.Background(), []byte("rate/ann"), 1, time.Hour)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(requests <= 2)
	}
	// Output:
	// true
	// true
	// false
}

func ExampleTable_SetExpiring() {
	table, err := client.Open(segmentPath())
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = table.Close() }()
	ctx, key := context.Background(), []byte("session/42")

	if err := table.SetExpiring(ctx, key, []byte("ann"), time.Hour); err != nil {
		log.Fatal(err)
	}
	// Extend the session, unless it has ended or belongs to another user.
	fmt.Println(table.CompareAndSetExpiring(ctx, key, []byte("ann"), []byte("ann"), time.Hour))
	fmt.Println(table.CompareAndSetExpiring(ctx, key, []byte("bob"), []byte("bob"), time.Hour))
	// Output:
	// true <nil>
	// false <nil>
}

func ExampleTable_Lock() {
	table, err := client.Open(segmentPath())
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = table.Close() }()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	lock, err := table.Lock(ctx, "report")
	if err != nil {
		log.Fatal(err)
	}
	defer lock.Unlock()

	select {
	case <-lock.Lost():
		fmt.Println("stop: another program may hold the lock")
	default:
		fmt.Println("write the report")
	}
	// Output: write the report
}
