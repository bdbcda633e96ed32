package main

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"
)

const accountBalancePython = `
def plain(record):
    return {"account": record["account"], "balance": record["amount"]}

def balance(record, state):
    state["sum"] = state.get("sum", 0) + record["amount"]
    return {"account": record["account"], "balance": state["sum"]}
`

// measureKeyedState measures the calls of a stream's function on one slot, with and without a state for each key.
func (b *bench) measureKeyedState() error {
	const keys = 100_000
	records := max(int(1_000_000*b.sizeFactor), 1)
	var input []byte
	for n := range records {
		input = fmt.Appendf(input, "{\"account\":%d,\"amount\":%d}\n", n*7919%keys, n%1000)
	}

	module := filepath.Join(b.workDir, "balances.py")
	if err := os.WriteFile(module, []byte(accountBalancePython), 0o644); err != nil {
		return err
	}

	rate := func(args ...string) (float64, error) {
		cmd := exec.Command(b.binaryPath("millrace"), append([]string{"run", "-q", "-j", "1", "--follow", "--format", "json", "-"}, args...)...)
		cmd.Stdin = bytes.NewReader(input)
		cmd.Stderr = os.Stderr
		began := time.Now()
		err := cmd.Run()
		return float64(records) / time.Since(began).Seconds(), err
	}
	plain, err := rate("--python", module+":plain")
	if err != nil {
		return err
	}

	stateful, err := rate("--python", module+":balance", "--state-by", "account")
	if err != nil {
		return err
	}
	fmt.Printf("%.0f calls/s with states (wanted: 30,000), and %.0f without: %.2f times as many\n", stateful, plain, stateful/plain)
	return nil
}
