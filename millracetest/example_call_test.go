package millracetest_test

import (
	"context"
	"fmt"
	"log"
	"strings"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

type address struct{ User, Host string }

func parseAddress(_ context.Context, text string, emit func(address)) error {
	user, host, ok := strings.Cut(text, "@")
	if !ok {
		return &worker.BadRecord{Reason: "it has no @"}
	}
	emit(address{user, host})
	return nil
}

// Call a function as a service would. Each item has its own value or error.
func Example_call() {
	cluster := millracetest.Start(millracetest.Config{}, worker.Map("parse", parseAddress))
	defer cluster.Close()

	results, err := api.Call[string, address](context.Background(), cluster.Client, "parse", []string{"anna@example.com", "bob"})
	if err != nil {
		log.Fatal(err)
	}
	for _, result := range results {
		fmt.Println(result.Value, result.Err)
	}
	// Output:
	// {anna example.com} <nil>
	// { } function parse rejected the item: it has no @
}
