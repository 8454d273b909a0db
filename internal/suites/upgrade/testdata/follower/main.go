// Follower keeps a table open. For each line of input, it prints the value of the key "k", and sets the key "go".
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"

	"github.com/raftproxy/raftproxy/client"
)

func main() {
	t, err := client.Open(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		value, _ := t.Get(nil, []byte("k"))
		fmt.Println(string(value), t.Set(context.Background(), []byte("go"), value) == nil)
	}
}
