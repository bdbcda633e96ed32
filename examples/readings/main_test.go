//go:build cgo

package main

import (
	"regexp"
	"strings"
	"testing"

	"github.com/millrace/millrace/millracetest"
	_ "github.com/millrace/millrace/worker/drivers/duckdb" // Config.SQL needs this driver
)

func TestMonitor(t *testing.T) {
	cluster := millracetest.Start(millracetest.Config{SQL: true})
	defer cluster.Close()

	var out strings.Builder
	if err := monitor(t.Context(), cluster.Client, 0, &out); err != nil {
		t.Fatal(err)
	}
	got := regexp.MustCompile(`\d\d:\d\d:\d\d `).ReplaceAllString(out.String(), "")
	if want := "boiler averages 64.5\nboiler averages 74.5\nboiler averages 84.5\nALERT: boiler is too hot\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
