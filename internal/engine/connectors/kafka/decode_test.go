package kafka

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/twmb/franz-go/pkg/sr/srfake"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// helloAvroMessage is a message with the string "hello", encoded with schema ID 1.
const helloAvroMessage = "\x00\x00\x00\x00\x01\x0ahello"

func newFakeRegistry() *srfake.Registry {
	registry := srfake.NewRegistry()
	registry.SeedSchema("keyed-key", 1, 1, sr.Schema{Schema: `"string"`})
	return registry
}

// decodeWithRegistry decodes a message, and describes the result or the error.
func decodeWithRegistry(t *testing.T, rules *netpolicy.Rules, url string, m *kgo.Record) string {
	var got DecodedMessage
	d, err := newDecoder(rules, &pb.Kafka{Registry: url}, 1000)
	if err == nil {
		defer d.Close()
		got, _, err = d.Decode(t.Context(), m, textreader.JSON, []string{format.KafkaKeyColumn})
	}
	switch {
	case errors.As(err, new(*RegistryUnavailableError)):
		return "outage"
	case errors.As(err, new(*processor.Failure)):
		return "failure: " + err.Error()
	case got.BadRecordReason != "":
		return "bad: " + got.BadRecordReason
	}
	return fmt.Sprintf("%q %s %v", m.Key, got.Text, err)
}

// A record counts as bad only if the registry itself says that its schema doesn't exist.
func TestDecoder_ClassifiesRegistryResponses(t *testing.T) {
	elsewhere := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("a redirect was followed") }))
	defer elsewhere.Close()
	for _, c := range []struct {
		status     int
		body, want string
	}{
		{404, `{"error_code": 40403}`, "bad: the schema registry"},
		{404, "no backend", "outage"},
		{200, "<html>", "outage"},
		{200, "{}", "outage"},
		{429, "", "outage"},
		{500, `{"error_code": 50001}`, "outage"},
		{401, "", "MILLRACE_REGISTRY_PASSWORD"},
		{403, "", "denies"},
		{307, "", "redirect"},
		{200, strings.Repeat(" ", maxSchemaBytes+1), "longer than"},
		{200, `{"schema": "{"}`, "failure: the schema 1"},
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Location", elsewhere.URL)
			w.WriteHeader(c.status)
			fmt.Fprint(w, c.body)
		}))
		if got := decodeWithRegistry(t, nil, server.URL, &kgo.Record{Value: []byte(helloAvroMessage)}); !strings.Contains(got, c.want) {
			t.Errorf("%d %.20q: %s, want %s", c.status, c.body, got, c.want)
		}
		server.Close()
	}
}

func TestDecoder_DecodesKeysAndReportsBadMessages(t *testing.T) {
	server := httptest.NewServer(newFakeRegistry().Handler())
	defer server.Close()
	for _, c := range [][4]string{
		{"keyed", helloAvroMessage, helloAvroMessage, `"hello" {"value":"hello"}`},
		{"keyed", helloAvroMessage + "!", helloAvroMessage, `"\x00\x00\x00\x00\x01\nhello!"`},
		{"plain", helloAvroMessage, helloAvroMessage, `"\x00\x00\x00\x00\x01\nhello"`},
		{"plain", "", helloAvroMessage + "!", "bad: the message doesn't fit its schema 1"},
		{"plain", "", "\x00\xff\x00\x00\x01", "bad: the message doesn't begin"},
		{"plain", "", helloAvroMessage + strings.Repeat("!", 1000), "bad: the message is longer"},
		{"plain", "", `{"a":1}`, "bad: the message doesn't begin"},
	} {
		if got := decodeWithRegistry(t, nil, server.URL, &kgo.Record{Topic: c[0], Key: []byte(c[1]), Value: []byte(c[2])}); !strings.HasPrefix(got, c[3]) {
			t.Errorf("%q: %s", c, got)
		}
	}
}

func TestDecoder_WarnsOfDefaultsAndRenamedFields(t *testing.T) {
	const record = `{"type": "record", "name": "R", "fields": [{"name": "id", "type": "null"}, %s]}`
	const nested = `, {"name": "at", "type": ["null", {"type": "record", "name": "A", "fields": [%s]}]}`
	const message = `syntax = "proto3"; message M { int32 id = 1; %s }`
	for _, c := range []struct {
		kind                 sr.SchemaType
		value                []byte
		form, earlier, later string
	}{
		{sr.TypeAvro, []byte{0, 0, 0, 0, 1, 0, 0}, record, `{"name": "old", "type": "int"}` + fmt.Sprintf(nested, `{"name": "zip", "type": "int"}`), `{"name": "new", "type": "int", "aliases": ["old"]},
			{"name": "unit", "type": "string", "default": ""}, {"name": "note", "type": ["null", "int"], "default": null}` +
			fmt.Sprintf(nested, `{"name": "code", "type": "int", "aliases": ["zip"]}`)},
		{sr.TypeProtobuf, []byte{0, 0, 0, 0, 1, 0}, message, "int32 old = 2; A at = 5; message A { int32 zip = 1; }",
			"int32 new = 2; string unit = 3; optional int32 note = 4; A at = 5; message A { int32 code = 1; M outer = 2; }"},
	} {
		registry := srfake.NewRegistry()
		for i, fields := range []string{c.earlier, c.later} {
			registry.SeedSchema("t-value", i+1, i+1, sr.Schema{Type: c.kind, Schema: fmt.Sprintf(c.form, fields)})
		}
		server := httptest.NewServer(registry.Handler())
		defer server.Close()
		d, _ := newDecoder(nil, &pb.Kafka{Registry: server.URL}, 1000)
		defer d.Close()
		var told []*pb.Note
		d.OnOutdatedSchema = func(n *pb.Note) { told = append(told, n) }
		for range 2 {
			if _, _, err := d.Decode(t.Context(), &kgo.Record{Topic: "t", Value: c.value}, textreader.JSON, nil); err != nil {
				t.Fatal(err)
			}
		}
		if len(told) != 1 || note.EarlierSchema.FindIn(told).GetValues()["fields"] != `new (earlier old), unit (default ""), at.code (earlier zip)` {
			t.Errorf("%v: %v", c.kind, told)
		}
	}
}

func TestDecoder_SendsPasswordOnlyToItsRegistry(t *testing.T) {
	t.Setenv("SECRET", "hunter2")
	t.Setenv("MILLRACE_REGISTRY_PASSWORD", "hunter2")
	registry := newFakeRegistry().Handler()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if user, password, _ := r.BasicAuth(); user == "me" && password == "hunter2" {
			registry.ServeHTTP(w, r)
		} else {
			w.WriteHeader(http.StatusUnauthorized)
		}
	}))
	defer server.Close()
	address := server.Listener.Addr().String()
	for rule, want := range map[string]string{"": "hello", address + "=SECRET": "hello", address: "no password", "other:1=SECRET": "--allow-connect " + address} {
		var rules *netpolicy.Rules
		if rule != "" {
			rules, _ = netpolicy.ParseRules([]string{rule})
		}
		if got := decodeWithRegistry(t, rules, "http://me@"+address, &kgo.Record{Value: []byte(helloAvroMessage)}); !strings.Contains(got, want) {
			t.Errorf("%q: %s, want %s", rule, got, want)
		}
	}
}
