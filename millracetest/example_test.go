package millracetest_test

import (
	"context"
	"fmt"
	"strings"

	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

func shout(_ context.Context, line string, emit func(string)) error {
	emit(strings.ToUpper(line))
	return nil
}

// Run a function through the engine. A test passes t.Context(), and compares the result.
func Example() {
	cluster := millracetest.Start(millracetest.Config{}, worker.Map("shout", shout))
	defer cluster.Close()
	got, err := cluster.Run(context.Background(), "{source: {records: [mill, race]}, stages: [{function: shout}]}")
	fmt.Print(got, err)
	// Output:
	// MILL
	// RACE
	// <nil>
}

type sale struct {
	Item  string `json:"item"`
	Cents int64  `json:"cents"`
}

func double(_ context.Context, s sale, emit func(sale)) error {
	emit(sale{s.Item, 2 * s.Cents})
	return nil
}
