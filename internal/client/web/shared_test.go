package web

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
)

const teamSecret = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"

// canarySource is a DataSource whose responses have every field set. Each text names its field, as in
// canary_Job_title_.
type canarySource struct {
	echoSource
	stream   bool
	err      error
	requests string
}

func (c *canarySource) inspect(_ context.Context, r *pb.InspectRequest) (*pb.InspectResponse, error) {
	c.requests += r.String()
	got := &pb.InspectResponse{}
	fillMessage(got.ProtoReflect(), nil)
	got.Jobs[0].Job.Follows = c.stream
	got.Jobs = slices.Repeat(got.Jobs, len(r.Jobs))
	got.JobLists = slices.Repeat(got.JobLists, len(r.JobLists))
	got.WorkerLists = slices.Repeat(got.WorkerLists, len(r.WorkerLists))
	got.Workers = slices.Repeat(got.Workers, len(r.Workers))
	return got, c.err
}

// fillMessage sets every field of a message, and a field from a later version of the API. The outer messages end a
// recursion.
func fillMessage(m protoreflect.Message, outer []protoreflect.MessageDescriptor) {
	if slices.Contains(outer, m.Descriptor()) {
		return
	}
	outer = append(outer, m.Descriptor())
	m.SetUnknown(protowire.AppendString(protowire.AppendTag(nil, 9999, protowire.BytesType), "canary_Unknown_field_"))
	for i := range m.Descriptor().Fields().Len() {
		switch field := m.Descriptor().Fields().Get(i); {
		case field.IsMap():
			entries := m.Mutable(field).Map()
			key := filledValue(field.MapKey(), field.MapKey().Default(), outer)
			entries.Set(key.MapKey(), filledValue(field.MapValue(), entries.NewValue(), outer))
		case field.IsList():
			list := m.Mutable(field).List()
			list.Append(filledValue(field, list.NewElement(), outer))
		default:
			m.Set(field, filledValue(field, m.NewField(field), outer))
		}
	}
}

func filledValue(field protoreflect.FieldDescriptor, zero protoreflect.Value, outer []protoreflect.MessageDescriptor) protoreflect.Value {
	canary := fmt.Sprintf("canary_%s_%s_", field.Parent().Name(), field.Name())
	switch v := zero.Interface().(type) {
	case protoreflect.Message:
		fillMessage(v, outer)
	case string:
		return protoreflect.ValueOf(canary)
	case []byte:
		return protoreflect.ValueOf([]byte(canary))
	case bool:
		return protoreflect.ValueOf(true)
	case uint32:
		return protoreflect.ValueOf(uint32(1))
	case int64:
		return protoreflect.ValueOf(int64(1))
	case float32:
		return protoreflect.ValueOf(float32(1))
	case protoreflect.EnumNumber:
		return protoreflect.ValueOf(field.Enum().Values().Get(1).Number())
	}
	return zero
}

// canariesIn returns the sorted names of the fields whose canaries are in a text.
func canariesIn(text string) (fields []string) {
	for _, found := range regexp.MustCompile(`(?i)canary_([a-z]+)_([a-z_]+)_`).FindAllStringSubmatch(text, -1) {
		fields = append(fields, found[1]+"."+found[2])
	}
	slices.Sort(fields)
	return slices.Compact(fields)
}

// sharedTexts are the only text fields that may reach a shared page.
var sharedTexts = strings.Fields(`Items.unit Job.id Job.name Job.user Pool.name SlowReason.kind StripCell.worker
	TimelineRow.worker Worker.name WorkerBatch.job WorkerDetail.excluded_from WorkerFailure.job`)

func (s *SharedSite) request(method, path string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	s.ServeHTTP(w, httptest.NewRequest(method, "http://team.example"+strings.ReplaceAll(path, "SECRET", teamSecret), nil))
	return w
}

var noLog = slog.New(slog.DiscardHandler)

func TestSharedSite_CopiesOnlyAllowedFields(t *testing.T) {
	request := &pb.InspectRequest{Jobs: []string{"a"}, JobLists: []*pb.ListJobsRequest{{}}, WorkerLists: []*pb.WorkerFilter{{}}, Workers: []string{"w"}}
	got, err := withAllowedFieldsOnly((&canarySource{}).inspect, noLog)(t.Context(), request)
	if err != nil {
		t.Fatal(err)
	}
	encoded, err := proto.Marshal(got)
	if found := canariesIn(string(encoded)); err != nil || !slices.Equal(found, sharedTexts) {
		t.Errorf("got %v (%v), want %v", found, err, sharedTexts)
	}
	if stream := got.Jobs[0].Job.Stats.Stream; stream.Watermark != nil || stream.Partitions != nil || stream.Windows != nil {
		t.Errorf("the stream has event times: %v", stream)
	}
}

func TestSharedSite_ShowsAllowedTextsAndValidLinks(t *testing.T) {
	const proxy = "https://proxy.example/prefix"
	for _, stream := range []bool{false, true} {
		s := NewSharedSite(&canarySource{stream: stream}, teamSecret, noLog)
		for _, path := range []string{"/SECRET/", "/SECRET/?skip=1", "/SECRET/cluster", "/SECRET/jobs/a", "/SECRET/jobs/a%2Fb", "/SECRET/workers/w"} {
			got := s.request(http.MethodGet, path)
			_, body, _ := strings.Cut(got.Body.String(), "<body")
			found := canariesIn(got.Body.String())
			if len(found) == 0 || slices.ContainsFunc(found, func(field string) bool { return !slices.Contains(sharedTexts, field) }) {
				t.Errorf("%s: status %d, with %v", path, got.Code, found)
			}
			if unwanted := regexp.MustCompile("<form|<button|<input|" + teamSecret).FindString(body); unwanted != "" {
				t.Errorf("%s has %s", path, unwanted)
			}
			base, _ := url.Parse(proxy + path)
			for _, link := range regexp.MustCompile(`href="([^"#]*)`).FindAllStringSubmatch(body, -1) {
				to, _ := base.Parse(link[1])
				inner, isProxied := strings.CutPrefix(to.String(), proxy)
				if !isProxied || s.request(http.MethodGet, inner).Code != http.StatusOK {
					t.Errorf("%s has a dead link to %s", path, to)
				}
			}
		}
	}
}

func TestSharedSite_RequiresSecretAndIsReadOnly(t *testing.T) {
	statuses := map[string]int{
		"GET /SECRET/jobs/a": 200, "GET /SECRET": 303, "GET /SECRET/jobs/gone": 404, "GET /SECRET/workers/gone": 404,
		"GET /": 401, "GET /jobs/a": 401, "GET /SECRETx/jobs/a": 401, "GET //SECRET/jobs/a": 401, "GET /x/../SECRET/jobs/a": 401,
		"GET /SECRET/bad": 404, "GET /SECRET/jobs/a/logs": 404, "GET /SECRET/jobs/a/report": 404, "POST /SECRET/jobs/a": 405,
	}
	for _, a := range buttonActions {
		statuses["POST /SECRET/"+a.targetKind+"/a/"+a.verb] = 404
	}
	for line, status := range statuses {
		source := &echoSource{}
		method, path, _ := strings.Cut(line, " ")
		got := NewSharedSite(source, teamSecret, noLog).request(method, path)
		if got.Code != status || source.actions > 0 || got.Header().Get("Referrer-Policy") != "no-referrer" {
			t.Errorf("%s: status %d, %d actions, %v", line, got.Code, source.actions, got.Header())
		}
		if status == http.StatusUnauthorized && (source.calls > 0 || strings.Contains(fmt.Sprint(got.Header(), got.Body), teamSecret)) {
			t.Errorf("%s: %d calls, or the answer has the secret", line, source.calls)
		}
		if to := got.Header().Get("Location"); status == http.StatusSeeOther && to != teamSecret+"/" {
			t.Errorf("%s: redirects to %s", line, to)
		}
	}
}

func TestSharedSite_IgnoresSearch(t *testing.T) {
	source := &canarySource{}
	s := NewSharedSite(source, teamSecret, noLog)
	s.request(http.MethodGet, "/SECRET/?q=guess")
	s.request(http.MethodGet, "/SECRET/cluster?q=guess")
	if source.requests == "" || strings.Contains(source.requests, "guess") {
		t.Errorf("the coordinator was asked for %q", source.requests)
	}
}

func TestSharedSite_LogsOutageOnceAndHidesError(t *testing.T) {
	source, log := &canarySource{}, &strings.Builder{}
	s := NewSharedSite(source, teamSecret, slog.New(slog.NewTextHandler(log, nil)))
	for outage := 1; outage <= 2; outage++ {
		source.err = rpc.Errorf(api.Unavailable, "private reason")
		s.cache.invalidate()
		for range 3 {
			got := s.request(http.MethodGet, "/SECRET/")
			if got.Code != http.StatusBadGateway || strings.Contains(got.Body.String(), "private reason") {
				t.Errorf("status %d: %s", got.Code, got.Body)
			}
		}
		source.err = nil
		s.cache.invalidate()
		got := s.request(http.MethodGet, "/SECRET/")
		if got.Code != http.StatusOK || strings.Count(log.String(), "private reason") != outage || strings.Contains(log.String(), teamSecret) {
			t.Errorf("after outage %d: status %d, and the log is:\n%s", outage, got.Code, log)
		}
	}
}

func TestLoadSecret_CreatesPrivateReusableFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "secret")
	first, err := LoadSecret(path, noLog)
	if err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info, err)
	}
	if again, err := LoadSecret(path, noLog); err != nil || again != first {
		t.Errorf("got %q (%v), and then %q", first, err, again)
	}
}

func TestLoadSecret_RejectsWeakSecrets(t *testing.T) {
	path := filepath.Join(t.TempDir(), "secret")
	for _, weak := range []string{"", teamSecret[1:], teamSecret + "/x", teamSecret + "\nx", strings.Repeat(teamSecret, 99)} {
		if err := os.WriteFile(path, []byte(weak), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := LoadSecret(path, noLog); err == nil || weak != "" && strings.Contains(err.Error(), weak) {
			t.Errorf("%q: %v", weak, err)
		}
	}
}
