"""OpenTofu with the AWS provider. Its only endpoint is the cluster's."""

import subprocess

from functions import TOOLS, URL, FunctionsTest, zipped

MAIN = """
provider "aws" {
  region                      = "us-east-1"
  skip_credentials_validation = true
  skip_metadata_api_check     = true
  skip_requesting_account_id  = true
  max_retries                 = 1
  endpoints { lambda = "URL" }
}
variable "word" {}
resource "aws_lambda_function" "f" {
  function_name    = "greet"
  role             = "arn:aws:iam::123456789012:role/lambda"
  runtime          = "python3.11"
  handler          = "app.handler"
  filename         = "code.zip"
  source_code_hash = filebase64sha256("code.zip")
  timeout          = 60
  reserved_concurrent_executions = length(var.word)
  tags             = { word = var.word }
  environment { variables = { WORD = var.word } }
}
resource "aws_lambda_function_url" "f" {
  function_name      = aws_lambda_function.f.function_name
  authorization_type = "NONE"
  cors { allow_origins = ["https://${var.word}.example"] }
}
resource "aws_lambda_function_event_invoke_config" "f" {
  function_name          = aws_lambda_function.f.function_name
  maximum_retry_attempts = 1
}
output "url" { value = aws_lambda_function_url.f.function_url }
"""


class OpenTofu(FunctionsTest):
    def test_create_update_and_destroy(self):
        key = self.alpha.key()
        environment = {
            "AWS_ACCESS_KEY_ID": key["id"],
            "AWS_SECRET_ACCESS_KEY": key["secret"],
            "AWS_CA_BUNDLE": self.cluster.directory / "ca.pem",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": URL,
            "HOME": self.alpha.home,
        }

        def tofu(line):
            command = [TOOLS / "opentofu/bin/tofu", *line.split(), "-no-color"]
            done = subprocess.run(command, env=environment, cwd=self.alpha.home, capture_output=True, text=True)
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
            return done.stdout

        self.beta.deploy("greet")
        self.alpha.write("main.tf", MAIN.replace("URL", URL))
        # After `tofu init`, every command would hash the provider's 1.3 GB.
        (provider,) = TOOLS.glob("opentofu/plugins/*/hashicorp/aws/*/*")
        override = f'"hashicorp/aws" = "{provider}"'
        self.alpha.write(".tofurc", f"provider_installation {{\n dev_overrides {{\n {override}\n }}\n}}\n")
        for word, summary in [("old", "3 added, 0 changed, 0 destroyed"), ("newer", "0 added, 2 changed, 0 destroyed")]:
            code = f"import os\nhandler = lambda event, context: '{word} ' + os.environ['WORD']"
            self.alpha.write("code.zip", zipped({"app.py": code}))
            printed = tofu(f"apply -auto-approve -var=word={word}")
            self.assertIn(summary, printed)
            self.assertIn(f'url = "{self.alpha.url("greet")}/"', printed)
            origin = f"https://{word}.example"
            _, headers, body = self.http(self.alpha.url("greet"), headers={"Origin": origin})
            self.assertEqual([body.decode(), headers["access-control-allow-origin"]], [f"{word} {word}", origin])
        self.assertIn("No changes", tofu("plan -var=word=newer"))
        self.assertIn("3 destroyed", tofu("destroy -auto-approve -var=word=newer"))
        self.assertEqual([it["definition"]["role"] for it in self.cluster.list("function")], ["beta"])
