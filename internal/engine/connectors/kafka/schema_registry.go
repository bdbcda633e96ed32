package kafka

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/format/schema"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// maxSchemaBytes limits the size of a registry's response. It also limits the total size of a schema and the
	// schemas that it references.
	maxSchemaBytes = 8 << 20
	// maxSchemaReferences limits how many schemas one schema may reference, directly or indirectly.
	maxSchemaReferences = 200
	// latestSchemaVersion stands for the last version of a subject.
	latestSchemaVersion = -1
)

// errSchemaNotRegistered means that the registry itself has answered that a subject, a version or a schema doesn't
// exist.
var errSchemaNotRegistered = errors.New("the registry doesn't have it")

// RegistryUnavailableError is the error for a registry that gives no usable answer. It doesn't mean that any message is
// bad.
type RegistryUnavailableError struct {
	Address string // host:port
	Reason  string
}

func (e *RegistryUnavailableError) Error() string {
	return fmt.Sprintf("the schema registry at %s is not available: %.300s", e.Address, e.Reason)
}

// SchemaRegistry is a client of a schema registry. Its methods fail with a *RegistryUnavailableError if a retry may
// help, and with a *processor.Failure otherwise.
type SchemaRegistry struct {
	// OnUnavailable is called when an outage starts, and then once a minute. If it is set, requests wait until the
	// outage ends.
	OnUnavailable func(*RegistryUnavailableError)

	httpClient *netpolicy.HTTPClient
	client     *sr.Client
	user       *url.Userinfo
	address    string
}

// NewSchemaRegistry returns a client for a job's registry. It makes no connection.
func NewSchemaRegistry(rules *netpolicy.Rules, location string) (*SchemaRegistry, error) {
	registryURL, err := url.Parse(location)
	if err != nil {
		return nil, processor.Fatal("the registry's URL is malformed: write https://host:8081")
	}
	r := &SchemaRegistry{
		httpClient: rules.NewHTTPClient(netpolicy.SchemaRegistry, requestTimeout),
		user:       registryURL.User,
		address:    netpolicy.HostPort(registryURL),
	}
	if _, err := rules.Authorize(netpolicy.SchemaRegistry, r.address); err != nil {
		return nil, err
	}

	// Remove the user from the URL, or net/http would log in with an empty password.
	registryURL.User = nil
	r.client, err = sr.NewClient(sr.URLs(registryURL.String()), sr.UserAgent("millrace"),
		sr.HTTPClient(&http.Client{Transport: registryTransport{r}}))
	return r, err
}

// Close frees the connections.
func (r *SchemaRegistry) Close() { r.httpClient.CloseIdleConnections() }

// registryTransport sends the requests of package sr under the worker's rules.
type registryTransport struct{ *SchemaRegistry }

// RoundTrip implements http.RoundTripper.
func (t registryTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	request = request.Clone(request.Context())
	request.URL.User = t.user
	response, err := t.httpClient.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode/100 == 3 {
		response.Body.Close()
		return nil, processor.Fatal("the schema registry at %s answers with a redirect, and none is followed: name its final URL",
			t.address)
	}
	response.Body = http.MaxBytesReader(nil, response.Body, maxSchemaBytes)
	return response, nil
}

// requestWithRetries makes a request. If r.OnUnavailable is set, it retries with exponential backoff during an outage.
func (r *SchemaRegistry) requestWithRetries(ctx context.Context, request func() error) (err error) {
	var notifiedAt time.Time
	_ = sleep.Until(ctx, 100*time.Millisecond, 2*time.Second, func() bool {
		err = r.classifyError(request())
		outage, isOutage := errors.AsType[*RegistryUnavailableError](err)
		if !isOutage || r.OnUnavailable == nil || ctx.Err() != nil {
			return true
		}
		if time.Since(notifiedAt) >= time.Minute {
			r.OnUnavailable(outage)
			notifiedAt = time.Now()
		}
		return false
	})
	return cmp.Or(context.Cause(ctx), err)
}

// registryRejectedError is the error for a request that a registry rejects, because the user lacks a permission or the
// schema is not accepted.
type registryRejectedError struct {
	httpStatus int
	error      // a *processor.Failure
}

func (r registryRejectedError) Unwrap() error { return r.error }

// classifyError converts a request's error to one of this package's errors. A schema counts as missing only if the
// response has the registry's own error code, because a proxy in front of a stopped registry may answer 404 too.
func (r *SchemaRegistry) classifyError(err error) error {
	// The registry's codes from 40401 to 40403 mean that a subject, a version or a schema is missing.
	const subjectMissing, schemaMissing = 40401, 40403
	failure, isFinal := errors.AsType[*processor.Failure](err)
	_, isTooLong := errors.AsType[*http.MaxBytesError](err)
	response, hasResponse := errors.AsType[*sr.ResponseError](err)
	switch {
	case err == nil:
		return nil
	case isFinal:
		return failure
	case isTooLong:
		return processor.Fatal("an answer of the schema registry at %s is longer than %d bytes: check its URL", r.address, maxSchemaBytes)
	case !hasResponse:
		if inner, is := errors.AsType[*url.Error](err); is {
			err = inner.Err
		}
		return &RegistryUnavailableError{r.address, err.Error()}
	case response.ErrorCode >= subjectMissing && response.ErrorCode <= schemaMissing:
		return errSchemaNotRegistered
	}

	switch status := response.StatusCode; status {
	case http.StatusUnauthorized:
		return processor.Fatal("the schema registry at %s refuses the login: name the user as in registry=https://USER@%[1]s, and check "+
			"the password in MILLRACE_REGISTRY_PASSWORD, or on a worker in --allow-connect %[1]s=VARIABLE", r.address)
	case http.StatusForbidden:
		return registryRejectedError{status,
			processor.Fatal("the schema registry at %s denies the request (%.300q): the user needs to read the "+
				"topics' subjects, and to write that of an output", r.address, response.Message)}
	case http.StatusConflict, http.StatusUnprocessableEntity:
		return registryRejectedError{status,
			processor.Fatal("the schema registry at %s refuses the results' schema (%.1000q): give the columns the "+
				"earlier types, choose another topic, or change the subject's compatibility", r.address, response.Message)}
	default:
		return &RegistryUnavailableError{r.address, fmt.Sprintf("it answers %d %s", status, http.StatusText(status))}
	}
}

// fetchSchemaByID returns a schema.
func (r *SchemaRegistry) fetchSchemaByID(ctx context.Context, id int) (s sr.Schema, err error) {
	err = r.requestWithRetries(ctx, func() (err error) {
		if s, err = r.client.SchemaByID(ctx, id); err == nil && s.Schema == "" {
			err = errors.New("its answer has no schema")
		}
		return err
	})
	return s, err
}

// fetchSchemaByVersion returns a version of a subject.
func (r *SchemaRegistry) fetchSchemaByVersion(ctx context.Context, subject string, version int) (s sr.SubjectSchema, err error) {
	if version != latestSchemaVersion { // include deleted versions, which old messages may still refer to
		ctx = sr.WithParams(ctx, sr.ShowDeleted)
	}
	err = r.requestWithRetries(ctx, func() (err error) {
		if s, err = r.client.SchemaByVersion(ctx, subject, version); err == nil && s.Schema.Schema == "" {
			err = errors.New("its answer has no schema")
		}
		return err
	})
	return s, err
}

// fetchReferencedSchemas returns the schemas that a schema needs, dependencies first.
func (r *SchemaRegistry) fetchReferencedSchemas(ctx context.Context, root sr.Schema) (sources []schema.Reference, err error) {
	var seen []sr.SchemaReference
	size := len(root.Schema)
	// Visit the references depth first, and append each schema after those that it refers to.
	var add func([]sr.SchemaReference) error
	add = func(list []sr.SchemaReference) error {
		for _, ref := range list {
			if slices.Contains(seen, ref) {
				continue
			}
			seen = append(seen, ref)
			s, err := r.fetchSchemaByVersion(ctx, ref.Subject, ref.Version)
			size += len(s.Schema.Schema)
			switch {
			case err == errSchemaNotRegistered:
				return processor.Fatal("the schema registry at %s lacks version %d of the subject %.200q, to which a schema refers: register it",
					r.address, ref.Version, ref.Subject)
			case err != nil:
				return err
			case len(seen) > maxSchemaReferences || size > maxSchemaBytes:
				return processor.Fatal("a schema at %s has more than %d references, or more than %d bytes with them",
					r.address, maxSchemaReferences, maxSchemaBytes)
			}
			if err := add(s.References); err != nil {
				return err
			}
			sources = append(sources, schema.Reference{Name: ref.Name, Text: s.Schema.Schema})
		}
		return nil
	}
	err = add(root.References)
	return sources, err
}

// RegisterAvroSchema returns the prefix that a topic's messages need in order to refer to the given Avro schema. It
// registers the schema only if the topic's subject lacks it, so a user with read-only access can use an existing
// schema.
func (r *SchemaRegistry) RegisterAvroSchema(ctx context.Context, topic, avro string) (prefix []byte, err error) {
	subject := topic + valueSubjectSuffix
	s := sr.SubjectSchema{}
	err = r.requestWithRetries(ctx, func() (err error) {
		if s, err = r.client.LookupSchema(ctx, subject, sr.Schema{Schema: avro}); r.classifyError(err) == errSchemaNotRegistered {
			s.ID, err = r.client.RegisterSchema(ctx, subject, sr.Schema{Schema: avro}, -1, -1) // the registry chooses the ID and the version
		}
		if err == nil && s.ID <= 0 {
			err = errors.New("its answer has no ID")
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return new(sr.ConfluentHeader).AppendEncode(nil, s.ID, nil)
}
