//go:build cgo

package native

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// The test's statement is small enough to finish eventually, because the goroutine of an abandoned statement can't
// be stopped.
func TestPlanningLimits_AbandonSlowStatement(t *testing.T) {
	const levels = 8
	query := "SELECT " + strings.Repeat("CASE ", levels) + "a" + strings.Repeat(" WHEN 1 THEN 1 WHEN 2 THEN 2 END", levels) + " FROM range(1) t(a)"
	db, err := duckdb.Open(duckdb.Options{PlanningOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	var told error
	ctx := duckdb.WithPlanningLimits(t.Context(), duckdb.PlanningLimits{MaxCPUTime: time.Nanosecond, OnExceeded: func(err error) { told = err }})
	if _, err := db.Rows(duckdb.WithoutPlanningLimits(ctx), "SELECT 1"); err != nil {
		t.Errorf("without a limit: %v", err)
	}
	_, err = db.Describe(ctx, query)
	if kind, _ := duckdb.KindOf(err); kind != duckdb.KindQuery || told != err || !strings.Contains(err.Error(), "more than 1ns to plan") {
		t.Fatalf("Describe = %v, and Exceeded got %v", err, told)
	}
	if again := db.Exec(t.Context(), "SELECT 1"); again != err || db.Close() != nil {
		t.Errorf("the next statement returns %v", again)
	}
}

// The test uses a call that sleeps to simulate a statement that is waiting for a CPU.
func TestPlanningLimits_AllowTimeSpentWaitingForCPU(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limits := duckdb.PlanningLimits{MaxCPUTime: time.Minute}
		for waits, want := range map[time.Duration]string{2 * time.Minute: "", 5 * time.Minute: "1m0s"} {
			done := make(chan any, 1)
			time.AfterFunc(waits, func() { done <- nil })
			if exceeded := waitForStatement(done, limits); exceeded != want {
				t.Errorf("after waiting for %v, it exceeds %q", waits, exceeded)
			}
		}
	})
}
