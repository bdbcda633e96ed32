package main

import (
	"testing"

	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

func TestShout(t *testing.T) {
	cluster := millracetest.Start(millracetest.Config{}, worker.Map("shout", shout))
	defer cluster.Close()
	got, err := cluster.Run(t.Context(), "{source: {records: [mill, race]}, stages: [{function: shout}]}")
	if err != nil || got != "MILL\nRACE\n" {
		t.Errorf("got %q, %v", got, err)
	}
}
