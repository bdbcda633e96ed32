//go:build unix

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"reflect"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// accountsFunction keeps a balance, the previous amount and the three largest amounts, and reports a silent account.
// Each result also has a random number, and that of the account's previous result. A record with a gate waits until
// the test opens it.
const accountsFunction = `
import os, random, time
def account(record, state):
    if record is None:
        return dict(state, silent=True, before=state["drawn"])
    if record["gate"]:
        gate = os.path.join(os.path.dirname(__file__), record["gate"])
        open(gate + ".reached", "w").close()
        while not os.path.exists(gate + ".open"):
            time.sleep(0.01)
    lag, before = state.get("amount", 0), state.get("drawn", 0)
    state.update(record, drawn=random.getrandbits(50), balance=state.get("balance", 0) + record["amount"])
    state["top"] = sorted(state.get("top", []) + [record["amount"]], reverse=True)[:3]
    return dict(state, lag=lag, before=before)
`

// accountResult is a result of accountsFunction.
type accountResult struct {
	Account, Amount, Balance, Lag int
	Top                           []int
	Silent                        bool
	Drawn, Before                 int64
}

// modelOfAccounts returns the results for an account with the given amounts, without the random numbers.
func modelOfAccounts(account int, amounts []int) (results []accountResult) {
	r := accountResult{Account: account}
	for i, amount := range amounts {
		r.Lag = r.Amount
		r.Amount = amount
		r.Balance += amount
		sorted := slices.Sorted(slices.Values(amounts[:i+1]))
		slices.Reverse(sorted)
		r.Top = sorted[:min(len(sorted), 3)]
		results = append(results, r)
	}
	r.Lag = 0
	r.Silent = true
	return append(results, r)
}

// A function's results for 100,000 keys equal a model, although its driver and the leader are killed. No key expires
// before its last record, and no committed call is made again.
func TestStream_KeyedStateSurvivesKills(t *testing.T) {
	if !longtest.UsesLargeSizes() || pythonFolders() == "" {
		t.Skip("SKIPPED: it needs Python, and runs in make long")
	}
	const accounts, records = 100_000, 130_000
	s := newStreamCluster(newParallelEnv(t, map[string]string{"accounts.py": accountsFunction}))
	defer s.explainFailure()
	r := rand.New(rand.NewPCG(1, 2))
	amounts := make([][]int, accounts)
	var messages []*kgo.Record
	for n := range records {
		account := n
		if n >= accounts {
			account = r.IntN(accounts / 20)
		}
		amount := r.IntN(1000)
		amounts[account] = append(amounts[account], amount)
		// The partitions are read in any order, so both gates are in the same one.
		gate := map[int]string{10_000 * topicPartitions: "driver", 30_000 * topicPartitions: "leader"}[n]
		value := fmt.Appendf(nil, `{"account":%d,"amount":%d,"gate":%q}`, account, amount, gate)
		messages = append(messages, &kgo.Record{Topic: "numbers", Partition: int32(account % topicPartitions), Value: value})
	}
	must.OK(s, s.client.ProduceSync(t.Context(), messages...).FirstErr())
	s.addWorker()
	s.jobIDsByName["accounts"] = s.submitAsync("--python", s.path("accounts.py:account"), "--state-by", "account", "--state-ttl", "8s",
		"kafka://"+s.kafka.Address+"/numbers", "-o", "kafka://"+s.kafka.Address+"/copy")

	got := make([][]accountResult, accounts)
	count := 0
	await := func(what string, is func() bool) {
		s.eventually(what, func() bool {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
			defer cancel()
			for _, message := range s.client.PollFetches(ctx).Records() {
				var result accountResult
				must.OK(s, json.Unmarshal(message.Value, &result))
				got[result.Account] = append(got[result.Account], result)
				count++
			}
			return is()
		})
	}
	atGate := func(gate string, fault func()) {
		await("the function reaches the gate "+gate, func() bool {
			_, err := os.Stat(s.path(gate + ".reached"))
			return err == nil
		})
		fault()
		s.write(gate+".open", "")
	}
	atGate("driver", func() { s.replaceWorker("w1", syscall.SIGKILL) })
	atGate("leader", func() {
		s.coordinator.kill()
		s.failOver()
	})
	await("each account is silent", func() bool { return count >= records+accounts })

	for account, results := range got {
		drawn := int64(0)
		for i := range results {
			if results[i].Before != drawn {
				t.Fatalf("a result doesn't continue the one before it: %+v", got[account])
			}
			drawn = results[i].Drawn
			results[i].Drawn = 0
			results[i].Before = 0
		}
		if want := modelOfAccounts(account, amounts[account]); !reflect.DeepEqual(results, want) {
			t.Fatalf("got %+v\nwant %+v", results, want)
		}
	}
}
