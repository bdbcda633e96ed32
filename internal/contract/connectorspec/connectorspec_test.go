package connectorspec_test

import (
	"testing"

	"github.com/millrace/millrace/api"
)

// A client has no connectors, so only the server can check their URLs and messages.
func TestParseJob_ClientAcceptsUnregisteredConnectors(t *testing.T) {
	for _, job := range []string{
		"source: {files: ['toy://h/t']}, sink: {url: {url: 'toy://h/u', overwrite: true}}",
		"source: {files: ['postgres://me@h/d?table=t']}, tables: {u: 'toy://h/u'}, sink: {postgres: {url: 'postgres://h/d', table: t}}",
		"source: {kafka: {brokers: [b], topics: [t]}}, follow: {}, sink: {webhook: {url: 'https://h'}}",
	} {
		if _, err := api.ParseJob([]byte("{stages: [{sql: FROM input}], "+job+"}"), "job.yaml"); err != nil {
			t.Errorf("%s: %v", job, err)
		}
	}
}
