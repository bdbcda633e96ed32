package api

import (
	"bytes"
	"io"
	"net"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/millrace/millrace/internal/tests/must"
)

// brokenCall is a call at a proxy that has lost its coordinator.
type brokenCall struct {
	*http2.Framer
	stream uint32
}

func (c brokenCall) writeHeaders(status, contentType string, endsStream bool, more ...hpack.HeaderField) {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	encoder.WriteField(hpack.HeaderField{Name: ":status", Value: status})
	encoder.WriteField(hpack.HeaderField{Name: "content-type", Value: contentType})
	for _, field := range more {
		encoder.WriteField(field)
	}
	c.WriteHeaders(http2.HeadersFrameParam{StreamID: c.stream, BlockFragment: block.Bytes(), EndHeaders: true, EndStream: endsStream})
}

// serveBrokenCalls speaks HTTP/2 on a connection, and ends every call with respond.
func serveBrokenCalls(conn net.Conn, respond func(brokenCall)) {
	defer conn.Close()
	io.CopyN(io.Discard, conn, int64(len(http2.ClientPreface)))
	framer := http2.NewFramer(conn, conn)
	framer.WriteSettings()
	for {
		frame, err := framer.ReadFrame()
		if err != nil {
			return
		}
		if data, ok := frame.(*http2.DataFrame); ok && data.StreamEnded() {
			respond(brokenCall{framer, data.StreamID})
		}
	}
}

func TestError_CallBrokenByProxyIsUnavailable(t *testing.T) {
	reset := func(code http2.ErrCode) func(brokenCall) {
		return func(c brokenCall) { c.WriteRSTStream(c.stream, code) }
	}
	endAfter := func(data ...byte) func(brokenCall) {
		return func(c brokenCall) {
			c.writeHeaders("200", "application/grpc", false)
			c.WriteData(c.stream, true, data)
		}
	}
	envoyReply := func(code, message string) func(brokenCall) {
		return func(c brokenCall) {
			c.writeHeaders("200", "application/grpc", true,
				hpack.HeaderField{Name: "grpc-status", Value: code}, hpack.HeaderField{Name: "grpc-message", Value: message})
		}
	}
	for name, respond := range map[string]func(brokenCall){
		"reset with CANCEL":         reset(http2.ErrCodeCancel),
		"reset with INTERNAL_ERROR": reset(http2.ErrCodeInternal),
		"reset with NO_ERROR":       reset(http2.ErrCodeNo),
		"reset with CONNECT_ERROR":  reset(http2.ErrCodeConnect),
		"no trailers":               endAfter(),
		"half a message":            endAfter(0, 0, 0, 0, 9, 1),
		"an error page":             func(c brokenCall) { c.writeHeaders("500", "text/html", true) },
		"an ALB's idle timeout":     func(c brokenCall) { c.writeHeaders("408", "text/html", true) },
		"Envoy's idle timeout":      envoyReply("2", "stream timeout"),
		"Envoy's route timeout":     envoyReply("4", "upstream request timeout"),
	} {
		t.Run(name, func(t *testing.T) {
			listener := must.Get(net.Listen("tcp", "127.0.0.1:0"))
			defer listener.Close()
			go func() {
				for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
					go serveBrokenCalls(conn, respond)
				}
			}()

			client := must.Get(Dial(listener.Addr().String()))
			defer client.Close()
			if _, err := client.Get(WithRetryTimeout(t.Context(), 0), "j"); CodeOf(err) != Unavailable {
				t.Errorf("got the code %v, want UNAVAILABLE, which is retried: %v", CodeOf(err), err)
			}
		})
	}
}
