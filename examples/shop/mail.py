# shop/mail.py
import os
from email.message import EmailMessage

import aiosmtplib

import actorjobs as aj


class Mailer(aj.Actor):
    async def on_start(self) -> None:
        self.smtp = aiosmtplib.SMTP(hostname=os.environ.get("MAIL_HOST", "127.0.0.1"), port=8025)
        await self.smtp.connect()

    async def on_stop(self) -> None:
        self.smtp.close()


@aj.job("mail:send", queue="mail", retry=aj.Retry(attempts=10))
async def send_mail(ctx: aj.JobContext, to: str, subject: str, text: str) -> None:
    message = EmailMessage()
    message["From"], message["To"], message["Subject"] = "shop@example.org", to, subject
    message["Message-ID"] = f"<{ctx.idempotency_key}@example.org>"  # stable across attempts
    message.set_content(text)
    try:
        await ctx.actor(Mailer).smtp.send_message(message)
    except aiosmtplib.SMTPRecipientsRefused as error:
        if error.recipients[0].code >= 500:  # 4xx errors are temporary
            raise aj.Fail(f"Recipient rejected: {to}") from error
        raise
    except aiosmtplib.SMTPResponseException as error:
        if error.code >= 500:
            raise aj.Fail(f"Message rejected with code {error.code}") from error
        raise
    except OSError as error:
        raise aj.RestartActor("SMTP connection lost") from error
