Transform: AWS::Serverless-2016-10-31
Description: An HTTP API with one function

Parameters:
  Greeting:
    Type: String
    Default: Hello

Resources:
  Greeter:
    Type: AWS::Serverless::Function
    Properties:
      Runtime: python3.11
      Handler: index.handler
      InlineCode: |
        import os

        def handler(event, context):
            return {"statusCode": 200, "body": f"{os.environ['GREETING']}, {event['pathParameters']['name']}\n"}
      Environment:
        Variables:
          GREETING: !Ref Greeting
      Events:
        Greet:
          Type: Api
          Properties: {Method: get, Path: '/greet/{name}'}

Outputs:
  Url:
    Value: !Sub https://${ServerlessRestApi}.execute-api.${AWS::Region}.amazonaws.com/Prod/greet/
