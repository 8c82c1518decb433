package kv

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"dynamo.rs/kv/internal/pb"
)

func TestParseEndpoints(t *testing.T) {
	for list, expected := range map[string]string{
		"127.0.0.1:7700":                      "127.0.0.1:7700",
		" a:1, b:2 ,\r\nc:3\n":                "a:1 b:2 c:3",
		"https://n1.example:7700/,[::1]:7700": "n1.example:7700 [::1]:7700",
		"http://n1.example:7700":              "n1.example:7700",
		"localhost":                           "the port is missing",
		"localhost:":                          "expected host:port",
		":7700":                               "expected host:port",
		"x:99999":                             "expected host:port",
		"x:0":                                 "expected host:port",
		"a/b:1":                               "expected host:port",
		"ftp://x:1":                           "expected host:port",
		"::1:7700":                            "expected host:port",
		"http://x:1,https://y:1":              "use one scheme",
		" , ":                                 "no endpoint",
		"":                                    "no endpoint",
	} {
		endpoints, _, err := parseEndpoints(list)
		var got []string
		for _, endpoint := range endpoints {
			got = append(got, endpoint.String())
		}
		if text := strings.Join(got, " "); err == nil && text != expected || err != nil && !strings.Contains(err.Error(), expected) {
			t.Errorf("%q: %q, %v", list, text, err)
		}
	}
}

func TestReadTextHandlesEncodings(t *testing.T) {
	path := filepath.Join(t.TempDir(), "endpoint")
	for _, saved := range []string{"x:1", "\ufeffx:1\r\n", "\xff\xfex\x00:\x001\x00\n\x00", "\xfe\xff\x00x\x00:\x001"} {
		if err := os.WriteFile(path, []byte(saved), 0o600); err != nil {
			t.Fatal(err)
		}
		if text, err := readText(path); err != nil || text != "x:1" {
			t.Errorf("%q: %q, %v", saved, text, err)
		}
	}
}

func TestInvalidOptionsAreRejected(t *testing.T) {
	t.Setenv("DYNAMO_ENDPOINT", "")
	dir := t.TempDir()
	write := func(name, text string) {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for name, test := range map[string]struct {
		options []Option
		message string
	}{
		"no endpoint":          {nil, "no endpoint"},
		"missing directory":    {[]Option{Endpoint("x:1"), Credentials("/nowhere")}, "ca.crt"},
		"https without a CA":   {[]Option{Endpoint("https://x:1")}, "needs credentials"},
		"zero timeout":         {[]Option{Endpoint("x:1"), Timeout(0, 0)}, "timeout"},
		"no PEM":               {[]Option{Endpoint("x:1"), Credentials(dir)}, "no certificate"},
		"endpoint from a file": {[]Option{Credentials(dir)}, "no certificate"},
	} {
		write("ca.crt", "secret")
		write("endpoint", "\ufeffx:1\r\n")
		_, err := Open(test.options...)
		if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), test.message) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// An application with code generated from the project's kv.proto registers these names.
func TestProtobufNamesDoNotCollideWithUserCode(t *testing.T) {
	descriptor := protodesc.ToFileDescriptorProto(pb.File_dynamo_rs_kv_internal_pb_kv_proto)
	for _, message := range descriptor.MessageType {
		full := protoreflect.FullName("dynamo.v1").Append(protoreflect.Name(message.GetName()))
		if _, err := protoregistry.GlobalFiles.FindDescriptorByName(full); err == nil {
			t.Errorf("%s is already registered", full)
		}
	}
	if _, err := protoregistry.GlobalFiles.FindFileByPath("dynamo/v1/kv.proto"); err == nil {
		t.Error("the file name is already registered")
	}
}
