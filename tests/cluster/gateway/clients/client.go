// Send the requests on standard input with Go's default client. See ../test_clients.py.
package main

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	for _, line := range strings.Split(string(must(io.ReadAll(os.Stdin))), "\n") {
		parts := strings.Split(line, " ")
		var body io.Reader = bytes.NewReader(must(base64.StdEncoding.DecodeString(parts[3])))
		if parts[2] == "streamed" {
			body = io.MultiReader(body) // hides the length
		}
		response := must(http.DefaultClient.Do(must(http.NewRequest(parts[0], parts[1], body))))
		content := must(io.ReadAll(response.Body))
		response.Body.Close()
		fmt.Println(response.StatusCode, base64.StdEncoding.EncodeToString(content))
	}
}
