package millracetest_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

// A new cluster must neither refuse a function whose worker is still attaching, nor wait for one that doesn't exist.
func TestCall_FirstCallKnowsWhichFunctionsExist(t *testing.T) {
	for range 20 {
		for function, want := range map[string]api.Code{"shout": api.OK, "shuot": api.NotFound} {
			cluster := millracetest.Start(millracetest.Config{}, worker.Map("shout", shout))
			_, err := api.Call[string, string](t.Context(), cluster.Client, function, []string{"a"})
			if api.CodeOf(err) != want || err != nil && !strings.Contains(err.Error(), "shout") {
				t.Errorf("%s: got %v, want the code %v", function, err, want)
			}
			must.OK(t, cluster.Close())
		}
	}
}

func TestCall_RepeatsItemsThatWereCrowdedOut(t *testing.T) {
	cluster := millracetest.Start(millracetest.Config{}, worker.Map("grow", func(_ context.Context, item []byte, emit func([]byte)) error {
		emit(bytes.Repeat(item, 1<<20))
		return nil
	}))
	defer cluster.Close()

	items := bytes.Split([]byte("a,bb,,c,dddd,ee,f"), []byte(","))
	for i, result := range must.Get(api.Call[[]byte, []byte](t.Context(), cluster.Client, "grow", items)) {
		if isTooLarge := len(items[i]) > 3; isTooLarge != (result.Err != nil) || !isTooLarge && !bytes.Equal(result.Value, bytes.Repeat(items[i], 1<<20)) {
			t.Errorf("%q: got %d bytes and the error %v", items[i], len(result.Value), result.Err)
		}
	}
}

func TestCall_ConcurrentCallersOfBatchFunctionGetOwnValues(t *testing.T) {
	cluster := millracetest.Start(millracetest.Config{}, worker.Batch("upper", func(_ context.Context, in *worker.Input[string], emit func(string)) error {
		for _, item := range slices.Collect(in.All()) {
			if strings.HasSuffix(item, "7") {
				panic(item)
			}
			emit(strings.ToUpper(item))
		}
		return nil
	}))
	defer cluster.Close()

	var callers sync.WaitGroup
	defer callers.Wait()
	for caller := range 30 {
		callers.Go(func() {
			for i := range 20 {
				item := fmt.Sprintf("c%d-%d", caller, i)
				got := must.Get(api.Call[string, string](t.Context(), cluster.Client, "upper", []string{item}))[0]
				if i%10 == 7 && !strings.HasSuffix(fmt.Sprint(got.Err), item) || i%10 != 7 && got.Value != strings.ToUpper(item) {
					t.Errorf("%s: got %+v", item, got)
				}
			}
		})
	}
}
